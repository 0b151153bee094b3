"""With PYTHON_LAZY_IMPORTS=all, an import statement does nothing until its name is used."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import callboard

pytestmark = pytest.mark.slow

PACKAGE = Path(callboard.__file__).parent
GENERATED = sorted(
    ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts) for path in PACKAGE.rglob("*_pb2.py")
)

CLUSTER = """
from callboard.host import Actor, method, persistent
from callboard.testing import ActorTestCluster, run
from decimal import Decimal

class Till(Actor):
    total = persistent(Decimal)

    @method
    async def add(self, amount: Decimal) -> Decimal:
        self.total += amount
        return self.total

async def main():
    async with ActorTestCluster([Till]) as cluster:
        print(await cluster.client.actor(Till, "a").add(Decimal("1.5")))

run(main())
"""
EXCEPTION = """
from callboard.host.common.remote_errors import SerializedException
from shop import DeclinedError

error = SerializedException("shop.errors:DeclinedError", b"\\x92\\x90\\x80").to_exception()
print(isinstance(error, DeclinedError), SerializedException("unrelated:Error", b"\\x92\\x90\\x80").to_exception())
"""


def run_lazily(*arguments: str, directory: Path | None = None) -> str:
    environment = os.environ | {"PYTHON_LAZY_IMPORTS": "all"}
    environment.pop("GRPC_ENABLE_FORK_SUPPORT", None)
    done = subprocess.run(
        [sys.executable, *arguments], env=environment, cwd=directory, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.parametrize("module", GENERATED)
def test_generated_module_registers_its_dependencies(module: str) -> None:
    assert run_lazily("-c", f"import {module} as module; print(module.DESCRIPTOR.name)").endswith(".proto")


def test_command_line_starts() -> None:
    assert "Usage:" in run_lazily("-m", "callboard", "status", "--help")


def test_cluster_serves_a_call() -> None:
    assert run_lazily("-c", CLUSTER) == "1.5"


def test_fork_handlers_of_grpc_are_disabled() -> None:
    program = "import callboard, os; callboard.__version__; print(os.environ['GRPC_ENABLE_FORK_SUPPORT'])"
    assert run_lazily("-c", program) == "0"


def test_raft_library_does_not_break_the_socket_module() -> None:
    program = (
        "import socket, pysyncobj, callboard.consensus.pysyncobj_engine as engine; engine.__name__; pysyncobj.SyncObj\n"
        "print(socket.inet_ntop(socket.AF_INET, bytes(4)))"
    )
    assert run_lazily("-c", program) == "0.0.0.0"


def test_exception_keeps_a_class_that_the_caller_has_yet_to_use(tmp_path: Path) -> None:
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").write_text("from shop.errors import DeclinedError")
    (tmp_path / "shop/errors.py").write_text("class DeclinedError(Exception): ...")
    (tmp_path / "unrelated.py").write_text("class Error(Exception): ...")
    assert run_lazily("-c", EXCEPTION, directory=tmp_path) == "True None"
