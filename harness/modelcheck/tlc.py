"""Runs TLC in a private folder: on all states of a model, on random behaviours, on a changed module."""

from __future__ import annotations

import hashlib
import os
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from xml.etree import ElementTree as ET

import attrs

from harness.modelcheck.cfgfile import Cfg
from harness.modelcheck.messages import Output, parse_output
from harness.modelcheck.tools import TlaError, Tools, find_tools, read_text

_POLL_S = 0.02
_ARCHIVES = Path(__file__).resolve().parents[2] / ".build" / "classes"
EXIT_OK = 0
EXIT_DEADLOCK = 11
EXIT_INVARIANT = 12
EXIT_PROPERTY = 13
RESULTS = EXIT_OK, EXIT_DEADLOCK, EXIT_INVARIANT, EXIT_PROPERTY
"""All other exit codes mean that TLC, or what killed it, kept it from a result."""


@attrs.frozen
class Simulation:
    """Random behaviours instead of all behaviours."""

    num: int
    depth: int
    seed: int


@attrs.frozen
class Job:
    """A task for TLC. `overlay` replaces files of the specification's folder (file name to text)."""

    label: str
    directory: Path
    module: str
    cfg_text: str
    deadlock: bool = False
    coverage: bool = False
    simulate: Simulation | None = None
    overlay: Mapping[str, str] = attrs.field(factory=dict)
    short: bool = False  # takes seconds: the JVM's optimising compiler would cost more than it gains
    heap_mb: int = 3072
    timeout_s: float = 600.0
    dump: Path | None = None  # where to write the graph of all states, in Graphviz's form with names of actions

    def read_files(self) -> dict[str, str]:
        """Read the modules that TLC gets, by file name. A copied folder may have links to nothing: skip them."""
        paths = (path for path in self.directory.glob("*.tla") if path.is_file())
        return {path.name: read_text(path) for path in paths} | dict(self.overlay)


@attrs.frozen
class Run:
    """The result of a job."""

    exit_code: int | None  # None: timed out or stopped
    seconds: float
    output: Output
    output_file: Path
    repeated: bool = False
    """True if an earlier run of the same job on the same specification gave this output."""


def find_violated(run: Run, cfg: Cfg, *, simulated: bool = False) -> str | None:
    """Return the name of the property that a run found violated, or None.

    Raises:
        TlaError: it came to no result, or TLC's messages and its exit code contradict each other.
    """
    output = run.output
    if run.exit_code is None:
        raise TlaError(f"TLC was ended after {run.seconds:.0f} s, without a result")
    if output.violated is not None and run.exit_code in (EXIT_DEADLOCK, EXIT_INVARIANT, EXIT_PROPERTY):
        # TLC names no temporal property and gives a refinement's action by its place: the name is the cfg's.
        named = output.violated in ("Deadlock", *cfg.invariants, *cfg.properties) or len(cfg.properties) != 1
        return output.violated if named else cfg.properties[0]
    if output.errors:
        # TLC can fail to print the trace of a model that uses RandomElement.
        found = f"found {output.violated} violated, and then " if output.violated else ""
        raise TlaError(f"TLC {found}stopped with exit code {run.exit_code}: {output.errors[0]}")
    complete = output.simulated if simulated else output.finished
    if run.exit_code == EXIT_OK and complete and output.violated is None:
        return None
    raise TlaError(f"TLC ended with exit code {run.exit_code} without saying that it finished")


def check_syntax(module: Path) -> None:
    """Have TLC's parser read a module, and those that it extends.

    Raises:
        TlaError: the parser refuses one of them.
    """
    done = _parse(module, "tla2sany.SANY")
    if done.returncode != EXIT_OK or "*** Errors" in done.stdout:  # SANY exits with 0 after semantic errors
        said = [line.strip() for line in done.stdout.splitlines() if line.strip()]
        start = next((at for at, line in enumerate(said) if line.startswith("***") and "SANY" not in line), 0)
        raise TlaError(f"TLC refuses {module.name}: {' '.join(said[start : start + 4])}")


def temporal_by_name(module: Path, directories: list[Path]) -> dict[str, bool]:
    """Ask TLC's parser for each definition of a module, inherited ones too, whether it is a temporal formula.

    `directories`: the search path for other modules. Raises TlaError if the parser fails.
    """
    paths = (word for directory in directories for word in ("-I", str(directory.absolute())))
    done = _parse(module, "tla2sany.xml.XMLExporter", "-o", *paths)  # -o: fetch no schema
    text = done.stdout[done.stdout.find("<?xml") :].replace("&#", "")  # strings may have characters that XML forbids
    try:
        root = ET.fromstring(text)  # noqa: S314 - written by the parser
    except ET.ParseError:
        raise TlaError(f"TLC's parser cannot list the definitions of {module.name}: {done.stderr[-500:]}") from None
    nodes = {uid.text: node for uid, node in root.iterfind("context/entry")}
    own = root.iterfind(f".//ModuleNode[uniquename='{module.stem}']/UserDefinedOpKindRef/UID")
    definitions = (nodes[uid.text] for uid in own)
    return {each.findtext("uniquename", ""): each.findtext("level") == "3" for each in definitions}


def _parse(module: Path, *program: str) -> subprocess.CompletedProcess[str]:
    """Run a program of TLC's parser on a module."""
    tools = find_tools()
    with tempfile.TemporaryDirectory(prefix="callboard-") as name:
        java = [str(tools.java), "-XX:+UseSerialGC", *_short_options(tools), f"-Djava.io.tmpdir={name}"]
        command = [*java, "-cp", str(tools.jar), *program, module.name]
        return subprocess.run(command, cwd=module.parent, capture_output=True, errors="replace", check=False)


def run_once(job: Job) -> Run:
    """Run TLC without keeping its output in a file."""
    with tempfile.TemporaryDirectory(prefix="callboard-") as name:
        return run_tlc(job, find_tools(), Path(name) / "output.txt", threading.Event())


def run_tlc(job: Job, tools: Tools, output_file: Path, stop: threading.Event) -> Run:
    """Run TLC to its end, its timeout or `stop`, keeping its output in `output_file`.

    The modules are copied into a fresh folder, which also holds TLC's metadata and the standard modules that it
    unpacks: two runs that start in the same second would otherwise collide. The folder is deleted afterwards.
    """
    output_file.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="callboard-") as name:
        directory = Path(name)
        command = _prepare(job, tools, directory)
        started = time.monotonic()
        with output_file.open("wb") as sink:
            process = subprocess.Popen(
                command, cwd=directory / "spec", stdout=sink, stderr=subprocess.STDOUT, start_new_session=True
            )
            try:
                exit_code = _wait(process, started + job.timeout_s, stop)
            finally:
                _end(process)
        seconds = time.monotonic() - started
    return Run(exit_code, seconds, parse_output(read_text(output_file)), output_file)


def _prepare(job: Job, tools: Tools, directory: Path) -> list[str]:
    spec = directory / "spec"
    spec.mkdir()
    for file_name, text in job.read_files().items():
        (spec / file_name).write_text(text, encoding="utf-8")
    (spec / "Run.cfg").write_text(job.cfg_text, encoding="utf-8")
    (directory / "meta").mkdir()
    (directory / "tmp").mkdir()
    # Do not use -XX:ArchiveClassesAtExit: with some archives of classes, Java 17 never compiles TLC's evaluator.
    return [
        str(tools.java),
        "-XX:+UseSerialGC",
        *(_short_options(tools) if job.short else []),
        f"-Xmx{job.heap_mb}m",
        "-Xss64m",  # long traces take TLC's recursion deeper than the default of 1 MiB allows
        f"-Djava.io.tmpdir={directory / 'tmp'}",
        "-cp",
        str(tools.jar),
        "tlc2.TLC",
        *build_options(job),
        "-metadir",
        str(directory / "meta"),
        "-config",
        "Run.cfg",
        f"{job.module}.tla",
    ]


def _short_options(tools: Tools) -> list[str]:
    """Return the JVM's options for a run of seconds. Most of such a run loads classes and touches new memory."""
    options = ["-XX:TieredStopAtLevel=1", "-Xmn32m", "-XX:+UseTransparentHugePages"]
    if (archive := archive_path(tools)).exists():
        options.append(f"-XX:SharedArchiveFile={archive}")
    # A JVM that cannot use huge pages or the archive runs without them. Its warning would be among TLC's output.
    return [*options, "-XX:+IgnoreUnrecognizedVMOptions", "-XX:-PrintWarnings", "-Xlog:disable"]


def archive_path(tools: Tools) -> Path:
    """Return the place of the archive of TLC's classes. An archive fits only one Java and one jar."""
    files = [(str(path), path.stat().st_mtime_ns) for path in (tools.java, tools.jar)]
    return _ARCHIVES / f"{hashlib.sha256(repr(files).encode()).hexdigest()[:16]}.jsa"


def archive_classes(job: Job, tools: Tools) -> None:
    """Archive the classes that TLC loads for `job`, so that later short runs start sooner. Does nothing if the archive
    exists, or if this Java cannot make one."""
    archive = archive_path(tools)
    if archive.exists():
        return
    _ARCHIVES.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=_ARCHIVES) as name:
        directory = Path(name)
        classes, made = directory / "classes.txt", directory / archive.name
        java, *arguments = _prepare(job, tools, directory)
        dump = ["-Xshare:dump", f"-XX:SharedClassListFile={classes}", f"-XX:SharedArchiveFile={made}"]
        for command in (
            [java, "-Xshare:off", f"-XX:DumpLoadedClassList={classes}", *arguments],
            [java, *dump, "-cp", str(tools.jar)],
        ):
            if subprocess.run(command, cwd=directory / "spec", capture_output=True, check=False).returncode != EXIT_OK:
                return
        made.replace(archive)  # other runs must not see a part of the archive


def build_options(job: Job) -> list[str]:
    """TLC's options, without the paths of this run."""
    # The fingerprint function is fixed so that two runs of the same model are the same run.
    options = ["-tool", "-nowarning", "-checkpoint", "0", "-fp", "0", "-workers", "1"]
    if job.simulate is None:
        options += ["-lncheck", "final"]
    else:
        simulate = job.simulate
        options += ["-simulate", f"num={simulate.num}", "-depth", str(simulate.depth), "-seed", str(simulate.seed)]
    if not job.deadlock:
        options.append("-deadlock")  # in TLC this switches the check off
    if job.coverage:
        options += ["-coverage", "1"]
    if job.dump is not None:
        options += ["-dump", "dot,actionlabels", str(job.dump)]
    return options


def _wait(process: subprocess.Popen[bytes], deadline: float, stop: threading.Event) -> int | None:
    while process.poll() is None:
        if time.monotonic() > deadline or stop.wait(_POLL_S):
            return None
    return process.returncode


def _end(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
