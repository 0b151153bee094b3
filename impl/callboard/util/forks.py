"""Keeps gRPC and signals from harming processes that a program forks, as `multiprocessing` does on Linux up to 3.13.

gRPC handles forks in a way that crashes some of the new processes. An environment variable turns that off, which gRPC
reads when it is imported: so `callboard` imports this module first. Nor can a forked process use the connections, the
tables or the actors that it has inherited: the threads and the event loop behind them are in its parent only.
"""

from __future__ import annotations

import gc
import logging
import os
import sys
import traceback

VARIABLE = "GRPC_ENABLE_FORK_SUPPORT"
_GRPC_HANDLES_FORKS = "grpc" in sys.modules and VARIABLE not in os.environ
"""Whether the program imported gRPC before callboard, and left the variable alone."""
os.environ.setdefault(VARIABLE, "0")

_GREENLETS = (
    ("gevent", "gevent.monkey", "is_module_patched", ("threading", "select")),
    ("eventlet", "eventlet.patcher", "is_monkey_patched", ("thread", "select")),
)
"""Libraries that patch Python: the module and function that say what they have replaced, and what callboard needs."""

_grpc_process: int | None = None
"""The id of the process that uses gRPC: this one, or one from which this one was forked."""
_forked = False


def is_forked() -> bool:
    """Whether this process was forked from one that used gRPC."""
    if not _forked and _grpc_process not in {None, os.getpid()}:  # uWSGI forks without Python's knowledge
        _note_fork()
    return _forked


def _note_fork() -> None:
    global _forked  # noqa: PLW0603  # it belongs to the process
    _forked = _grpc_process is not None
    if _forked:
        gc.freeze()  # gRPC's objects wait for threads that this process lacks, or crash, if Python collects them here


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_note_fork)


def check_not_forked() -> None:
    """Raises RuntimeError if `is_forked`."""
    if is_forked():
        raise RuntimeError(
            "this process was forked from one that runs a host or router, and cannot call or serve actors: start it "
            "with multiprocessing.get_context('spawn'), or before the first host, router or call (under gunicorn "
            "--preload and uWSGI: start none while the application is imported)"
        )


def end_forked() -> None:
    """End this process if an actor's method has forked it, as `os.fork` does, and has now returned, raised or begun to
    wait: the process must not go on with the event loop of its host, which would cut the host off."""
    if not _forked:
        return
    error, code = sys.exc_info()[1], 0
    try:
        if isinstance(error, SystemExit):
            code = error.code if isinstance(error.code, int) else int(error.code is not None)
        elif not isinstance(error, StopIteration | None):
            code = 1
            traceback.print_exception(error)
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
    finally:  # also if nobody reads the output
        os._exit(code)


def mark_grpc_used() -> None:
    """Called before this process uses gRPC. Raises RuntimeError if `is_forked`, and if it has no real threads."""
    global _grpc_process  # noqa: PLW0603  # it belongs to the process
    check_not_forked()
    check_threads()
    if _grpc_process is None and _GRPC_HANDLES_FORKS:
        os.register_at_fork(before=_warn)
    _grpc_process = os.getpid()


def check_threads() -> None:
    """Raise RuntimeError if gevent or eventlet has patched Python: gRPC and the event loop would wait for ever.
    Likewise if uWSGI lets no threads run between requests, as older releases do by default."""
    if not getattr(sys.modules.get("uwsgi"), "has_threads", True):
        raise RuntimeError("uWSGI runs no threads in this process, and callboard needs them: give it --enable-threads")
    for library, module, asks, needed in _GREENLETS:
        if module in sys.modules and any(map(getattr(sys.modules[module], asks), needed)):
            raise RuntimeError(
                f"{library} has patched this process for greenlets, in which callboard cannot run: use threads "
                "instead (gunicorn --worker-class gthread, celery --pool threads)"
            )


def _warn() -> None:
    global _GRPC_HANDLES_FORKS  # noqa: PLW0603  # one warning is enough
    if _GRPC_HANDLES_FORKS:
        _GRPC_HANDLES_FORKS = False
        logging.getLogger(__name__).warning(
            "this program forks a process, which gRPC may crash, because the program imported grpc before callboard: "
            "import callboard first, or set %s=0",
            VARIABLE,
        )
