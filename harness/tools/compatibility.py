"""Run existing tests with one thing changed: dependencies, a server, or a monitoring agent.

TESTS replace the variant's own selection, and are passed to pytest. Packages are installed with uv. PostgreSQL and
etcd come from PATH or, through micromamba, from conda-forge. To use another program, set the variant's variable to its
path, such as CALLBOARD_ETCD_3_7=/opt/etcd/etcd.

Exits with 1 if a test fails, and with 77 if the variant could not be installed.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import textwrap
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

import click
from attrs import frozen
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

REPOSITORY = Path(__file__).resolve().parents[2]
NOT_RUN = 77
"""The exit code of a check that could not run, as in Automake and Meson."""
UV = (sys.executable, "-m", "uv", "--quiet")
TEST_GROUPS = ("test", "package", "proofs")
"""The dependency groups of `make test`."""

DEPENDENCY_TESTS = (
    "tests/cli tests/consensus tests/core/state tests/host tests/protos tests/server tests/testing tests/transport "
    "-m 'not slow or database and not process'"
)
POSTGRES_TESTS = "tests/cli tests/host tests/properties -k 'database or stores'"  # the marker, or the directory
ETCD_TESTS = "tests/cli/doctor tests/consensus/etcd_engine tests/properties/races/test_adapters.py -k etcd"
AGENT_TESTS = (
    "tests/consensus/etcd_engine/test_conformance.py tests/host/client tests/host/stores/test_stores.py "
    "tests/host/test_forks.py tests/host/test_sync.py tests/host/test_tls.py tests/transport/test_contract.py "
    "tests/transport/test_grpc_transport.py "
    "-k 'not grpc_was_imported_first'"  # an agent always imports it first
)
AGENT_WARNINGS = (
    "-Wignore:coroutine:RuntimeWarning",  # from OpenTelemetry's wrapper of a task that is cancelled before it starts
    "-Wignore::pytest.PytestAssertRewriteWarning",  # Sentry imports one of pytest's plugins
)


class NotInstalledError(Exception):
    """A variant's packages or program could not be installed."""


@frozen
class Program:
    """A version of an executable, and its package on conda-forge."""

    executable: str
    package: str
    version: str

    @property
    def series(self) -> str:
        """The version without its patch level. A program that the user supplies must belong to it."""
        return self.version.rpartition(".")[0]


@frozen
class Variant:
    """One difference from the environment that constraints.txt pins.

    Attributes:
        tests: The arguments of pytest that select the affected tests.
        program: Replaces the program of that name.
        dependencies: Which of the versions that callboard allows to install.
        agent: The monitoring agent to start in every Python process.
        groups: Further dependency groups to install.
    """

    tests: str
    program: Program | None = None
    dependencies: Literal["pinned", "lowest", "newest"] = "pinned"
    agent: str = ""
    groups: Sequence[str] = ()


VARIANTS = {
    "lowest": Variant(DEPENDENCY_TESTS, dependencies="lowest"),
    "newest": Variant(DEPENDENCY_TESTS, dependencies="newest"),
    "postgresql-14": Variant(POSTGRES_TESTS, Program("postgres", "postgresql", "14.23")),
    "postgresql-18": Variant(POSTGRES_TESTS, Program("postgres", "postgresql", "18.6")),
    "etcd-3.7": Variant(ETCD_TESTS, Program("etcd", "etcd", "3.7.5")),
    "opentelemetry": Variant(AGENT_TESTS, agent="opentelemetry", groups=["opentelemetry"]),
    "sentry": Variant(AGENT_TESTS, agent="sentry"),
    "sentry-2": Variant("tests/host/test_agents.py -k sentry", groups=["sentry-2"]),
}


def read_lower_bounds() -> dict[str, str]:
    """Return the lowest allowed version of each of callboard's dependencies, including the optional ones."""
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    optional = [line for extra in project["optional-dependencies"].values() for line in extra]
    bounds: dict[str, str] = {}
    for requirement in map(Requirement, project["dependencies"] + optional):
        (lowest,) = (each.version for each in requirement.specifier if each.operator in {">=", "=="})
        bounds[canonicalize_name(requirement.name)] = lowest
    return bounds


def _run_installer(*command: str | Path) -> str:
    """Run a step of an installation, and return its output. Raises NotInstalledError if it fails."""
    environment = os.environ | {"CC": "false", "CXX": "false"}  # the tests must not need a compiler
    try:
        done = subprocess.run(command, cwd=REPOSITORY, env=environment, capture_output=True, text=True, check=True)
    except OSError as error:
        raise NotInstalledError(f"cannot run {command[0]}: {error.strerror}") from None
    except subprocess.CalledProcessError as error:
        click.echo(error.stdout + error.stderr)
        raise NotInstalledError("the installation failed with the error above") from None
    return done.stdout


def _find_on_path(program: Program) -> str | None:
    """Return the program on PATH if it has exactly this version."""
    path = shutil.which(program.executable)
    if path is None:
        return None
    output = subprocess.run([path, "--version"], capture_output=True, text=True, check=False).stdout
    return path if program.version in output.split() else None


def install_program(program: Program, directory: Path) -> Path:
    """Return the program that the user has, or install it in `directory`. Raises NotInstalledError."""
    variable = f"CALLBOARD_{program.package}_{program.series}".upper().replace(".", "_")
    prefix = directory / program.version
    existing = os.environ.get(variable) or _find_on_path(program)
    path = Path(existing or prefix / "bin" / program.executable).absolute()
    if not existing and not path.exists():
        package = f"{program.package}={program.version}"
        try:
            _run_installer("micromamba", "create", "-qy", "-p", prefix, "--override-channels", "-cconda-forge", package)
        except NotInstalledError as error:
            hint = f"Set {variable} to the path of {program.executable} {program.series}"
            raise NotInstalledError(f"{error}. {hint}") from None
    version = _run_installer(path, "--version").partition("\n")[0]
    if not re.search(rf" {re.escape(program.series)}\.", version):
        raise NotInstalledError(f"{variable}: {path} is {version!r}, not version {program.series}")
    click.echo(version)
    return path


def resolve_packages(variant: Variant, python: Path, directory: Path) -> Path:
    """Write the variant's requirements file, print the versions under test, and return the file's path."""
    # uv keeps the versions that it finds in its output file, unless the variant requires others.
    requirements = Path(shutil.copy(REPOSITORY / "constraints.txt", directory / "requirements.txt"))
    bounds = read_lower_bounds()
    options = [f"--group={group}" for group in (*TEST_GROUPS, *variant.groups)]
    if variant.dependencies == "lowest":
        options += [f"--upgrade-package={name}=={version}" for name, version in bounds.items()]
    elif variant.dependencies == "newest":
        options += [f"--upgrade-package={name}" for name in bounds]
    _run_installer(*UV, "pip", "compile", "pyproject.toml", "--all-extras", "-p", python, "-o", requirements, *options)
    reported = {*bounds, "opentelemetry-distro", "sentry-sdk"}
    pins = [line for line in requirements.read_text(encoding="utf-8").splitlines() if line.split("==")[0] in reported]
    click.echo(textwrap.fill(" ".join(pins), 80, break_on_hyphens=False))
    return requirements


def run_variant(variant: Variant, directory: Path, pytest_arguments: Sequence[str]) -> bool:
    """Install a variant in `directory`, and return whether its tests pass. Raises NotInstalledError."""
    directory.mkdir(parents=True, exist_ok=True)
    venv = directory / "venv"
    python = venv / "bin" / "python"
    _run_installer(*UV, "venv", "--clear", "-p", sys.executable, venv)
    if variant.program is not None:
        python.with_name(variant.program.executable).symlink_to(install_program(variant.program, directory))
    requirements = resolve_packages(variant, python, directory)

    # With CI set, a test that lacks a program fails instead of being skipped.
    environment = os.environ | {"CI": "1", "PATH": f"{python.parent}{os.pathsep}{os.environ['PATH']}"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)

    def succeeds(*arguments: str) -> bool:
        return subprocess.run([python, *arguments], cwd=REPOSITORY, env=environment, check=False).returncode == 0

    # callboard comes first and alone, because a test tool could supply a dependency that it fails to declare.
    _run_installer(*UV, "pip", "install", "-p", python, "-c", requirements, "-e", ".")
    if not succeeds("-c", "from callboard.host import Host; import callboard.cli.serve, callboard.testing"):
        return False
    _run_installer(*UV, "pip", "install", "-p", python, "-r", requirements)
    if variant.agent:
        (packages,) = venv.glob("lib/*/site-packages")
        startup = f"import harness.tools.agents; harness.tools.agents.start_{variant.agent}()\n"
        (packages / "start_agent.pth").write_text(startup, encoding="utf-8")
        pytest_arguments = [*AGENT_WARNINGS, *pytest_arguments]
    return succeeds("-m", "pytest", "-q", "--hypothesis-seed=0", *pytest_arguments)


@click.command(help=f"{__doc__}\nVariants: {', '.join(VARIANTS)}.", context_settings={"ignore_unknown_options": True})
@click.argument("name", type=click.Choice(list(VARIANTS)), metavar="VARIANT")
@click.argument("tests", nargs=-1)
@click.option("--jobs", type=click.IntRange(1), default=2, show_default=True, help="Concurrent workers.")
def main(name: str, tests: Sequence[str], jobs: int) -> None:
    """Run one variant."""
    variant = VARIANTS[name]
    arguments = list(tests) or shlex.split(variant.tests)
    if jobs > 1:
        arguments += [f"-n{jobs}", "--dist=worksteal"]
    click.echo(f"{name}: installing")
    try:
        passed = run_variant(variant, REPOSITORY / ".build" / "compatibility" / name, arguments)
    except NotInstalledError as error:
        click.echo(f"{name}: not run: {error}")
        sys.exit(NOT_RUN)
    click.echo(f"{name}: {'passed' if passed else 'FAILED'}")
    sys.exit(not passed)


if __name__ == "__main__":
    main()
