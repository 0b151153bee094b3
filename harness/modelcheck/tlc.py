"""Runs TLC and its parser in temporary directories."""

import hashlib
import os
import re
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
EXIT_OUT_OF_MEMORY = 3  # Java's, with -XX:+ExitOnOutOfMemoryError
EXIT_DEADLOCK = 11
EXIT_INVARIANT = 12
EXIT_PROPERTY = 13
RESULTS = EXIT_OK, EXIT_DEADLOCK, EXIT_INVARIANT, EXIT_PROPERTY
"""The conclusive exit codes. Any other means that TLC failed or was killed."""


@attrs.frozen
class Simulation:
    """Settings for checking random behaviors instead of the full state space."""

    num: int
    depth: int
    seed: int


@attrs.frozen
class Job:
    """One TLC invocation. `overlay` maps file names to text that overrides the files in `directory`."""

    label: str
    directory: Path
    module: str
    cfg_text: str
    deadlock: bool = False
    coverage: bool = False
    simulate: Simulation | None = None
    overlay: Mapping[str, str] = attrs.field(factory=dict)
    short: bool = False  # runs for seconds, too briefly for the optimizing JIT to pay off
    heap_mb: int = 3072
    timeout_s: float = 600.0
    dump: Path | None = None  # where to write the state graph, in Graphviz format with action labels

    def read_files(self) -> dict[str, str]:
        """Return the module sources by file name, skipping dangling symlinks."""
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
    """Whether the result came from the cache."""


def find_violated(run: Run, cfg: Cfg, *, simulated: bool = False) -> str | None:
    """Return the name of the violated property, or None.

    Raises:
        TlaError: The run was inconclusive, or TLC's output contradicts its exit code.
    """
    output = run.output
    if run.exit_code is None:
        raise TlaError(f"TLC was stopped after {run.seconds:.0f} s, without a result")
    if run.exit_code == EXIT_OUT_OF_MEMORY:
        raise TlaError("Java ran out of memory: lower the bounds, or raise heap_mb in the manifest")
    if output.violated is not None and run.exit_code in (EXIT_DEADLOCK, EXIT_INVARIANT, EXIT_PROPERTY):
        # TLC does not name a violated temporal property or refinement, so take the name from the cfg.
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
    """Run TLC's parser on a module and those that it extends.

    Raises:
        TlaError: The parser reported an error.
    """
    done = _parse(module, "tla2sany.SANY")
    if done.returncode != EXIT_OK or "*** Errors" in done.stdout:  # SANY exits with 0 after semantic errors
        lines = [line.strip() for line in done.stdout.splitlines() if line.strip()]
        start = next((at for at, line in enumerate(lines) if line.startswith("***") and "SANY" not in line), 0)
        raise TlaError(f"TLC cannot parse {module.name}: {' '.join(lines[start : start + 4])}")


def temporal_by_name(module: Path, directories: list[Path]) -> dict[str, bool]:
    """Return whether each definition, including inherited ones, is a temporal formula.

    Args:
        module: The module to parse.
        directories: The search path for other modules.

    Raises:
        TlaError: The parser failed.
    """
    with tempfile.TemporaryDirectory(prefix="callboard-") as name:
        for directory in reversed([module.parent, *directories]):  # the first one with a module wins
            for each in filter(Path.is_file, directory.glob("*.tla")):  # an editor's lock is a dangling link
                Path(name, each.name).write_bytes(_remove_control_characters(each.read_bytes()))
        done = _parse(Path(name, module.name), "tla2sany.xml.XMLExporter", "-o")  # -o: fetch no schema
    text = done.stdout[done.stdout.find("<?xml") :]
    try:
        root = ET.fromstring(text)  # noqa: S314 - written by the parser
    except ET.ParseError:
        raise TlaError(f"TLC's parser cannot list the definitions of {module.name}: {done.stderr[-500:]}") from None
    nodes = {uid.text: node for uid, node in root.iterfind("context/entry")}
    own = root.iterfind(f".//ModuleNode[uniquename='{module.stem}']/UserDefinedOpKindRef/UID")
    definitions = (nodes[uid.text] for uid in own)
    return {each.findtext("uniquename", ""): each.findtext("level") == "3" for each in definitions}


def _remove_control_characters(source: bytes) -> bytes:
    """Replace the characters of strings and comments that Java refuses to write as XML."""
    source = re.sub(rb'"(?:\\.|[^"\\\n])*"', lambda string: string[0].replace(rb"\f", rb"\t"), source)
    return re.sub(rb"[\0-\x08\x0b\x0c\x0e-\x1f]", b" ", source)


def _parse(module: Path, *program: str) -> subprocess.CompletedProcess[str]:
    """Run one of the SANY parser tools on a module."""
    tools = find_tools()
    with tempfile.TemporaryDirectory(prefix="callboard-") as name:
        java = [str(tools.java), *_java_options(tools, short=True), f"-Djava.io.tmpdir={name}"]
        command = [*java, "-cp", str(tools.jar), *program, module.name]
        return subprocess.run(command, cwd=module.parent, capture_output=True, errors="replace", check=False)


def run_once(job: Job) -> Run:
    """Run TLC without keeping its output in a file."""
    with tempfile.TemporaryDirectory(prefix="callboard-") as name:
        return run_tlc(job, find_tools(), Path(name) / "output.txt", threading.Event())


def run_tlc(job: Job, tools: Tools, output_file: Path, stop: threading.Event) -> Run:
    """Run TLC until it finishes, times out or `stop` is set, and write its output to `output_file`.

    Each run gets a temporary directory for its modules and TLC's metadata. Otherwise, runs that start in the same
    second would collide.

    Returns:
        The exit code and parsed output.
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
                _kill(process)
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
    # Do not use -XX:ArchiveClassesAtExit: with some archives of classes, Java may never compile TLC's evaluator.
    return [
        str(tools.java),
        *_java_options(tools, short=job.short),
        f"-Xmx{job.heap_mb}m",
        "-XX:+ExitOnOutOfMemoryError",  # otherwise TLC can wait for the failed thread until the timeout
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


def _java_options(tools: Tools, *, short: bool) -> list[str]:
    """Return the JVM's options. Short runs are dominated by class loading, compilation and page faults."""
    options = ["-XX:+UseSerialGC", "-XX:+UseTransparentHugePages"]
    if short:
        options += ["-XX:TieredStopAtLevel=1", "-Xmn32m"]
    if (archive := archive_path(tools)).exists():
        options.append(f"-XX:SharedArchiveFile={archive}")
    # Huge pages and the archive are optional. Keep the JVM's warnings about them out of TLC's output.
    return [*options, "-XX:+IgnoreUnrecognizedVMOptions", "-XX:-PrintWarnings", "-Xlog:disable"]


def archive_path(tools: Tools) -> Path:
    """Return the path of the class archive, which is specific to the Java binary and the jar."""
    files = [(str(path), path.stat().st_mtime_ns) for path in (tools.java, tools.jar)]
    return _ARCHIVES / f"{hashlib.sha256(repr(files).encode()).hexdigest()[:16]}.jsa"


def archive_classes(job: Job, tools: Tools) -> None:
    """Archive the classes that `job` loads, unless the archive exists or this Java cannot create one."""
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
        made.replace(archive)  # atomic, so that other runs never see a partial archive


def build_options(job: Job) -> list[str]:
    """Return TLC's options, excluding the temporary paths."""
    # A fixed fingerprint function makes runs reproducible.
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


def _kill(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
