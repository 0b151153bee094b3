"""Tests that quotes, comments and the like in a setting never name a new namespace, directory or file."""

from collections.abc import Callable
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from callboard.cli.main import COMMANDS, load_command, main
from callboard.cli.serve import build_settings
from callboard.host import Actor, Host, MemoryStore, Router, method
from callboard.server.settings import ServerSettings
from callboard.trace_file import from_environment

FORMS = {
    '"{}"': "its quotes",
    "'{}'": "its quotes",
    "\u201c{}\u201d": "its quotes",
    "{}\r": "carriage return",
    "{} ": "a space",
    "{} # production": "does not start a comment",
    "~/{}": "~ is not expanded",
    "$HOME/{}": "variables are not expanded",
    "{}-${{STAGE}}": "variables are not expanded",
}
ON_ETCD = ("--engine=etcd", "--etcd-endpoints=127.0.0.1:1")

each_form = pytest.mark.parametrize(("form", "cause"), FORMS.items())


class Cart(Actor):
    @method
    async def ping(self) -> None: ...


@pytest.fixture(autouse=True)
def empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def read_settings(*arguments: str) -> ServerSettings:
    with load_command("serve").make_context("serve", list(arguments)) as context:
        return build_settings(context, context.params)


def read_config(text: str) -> ServerSettings:
    Path("r1.toml").write_text(text)
    return read_settings("--config=r1.toml")


def make_host(**options: str) -> Host:
    return Host(actors=[Cart], store=MemoryStore(), **options)  # type: ignore[arg-type]


def list_options(command: click.Command) -> list[click.Option]:
    own = [each for each in command.params if isinstance(each, click.Option)]
    return own + [each for inner in getattr(command, "commands", {}).values() for each in list_options(inner)]


@pytest.mark.slow
@pytest.mark.parametrize("name", COMMANDS)
def test_every_option_refuses_a_quoted_variable(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    command = load_command(name)
    for option in list_options(command):
        for variable in option.envvar or ():
            with monkeypatch.context() as patched:
                patched.setenv(variable, '"x"')
                with pytest.raises(click.UsageError, match=f"{variable} = .*its quotes"):
                    option.handle_parse_result(click.Context(command), {}, [])


@each_form
@pytest.mark.parametrize("name", ["DATA_DIR", "ETCD_PREFIX", "LOG_FILE", "LISTEN_ADDRESS", "ID"])
def test_a_replica_names_the_variable_and_cause(
    name: str, form: str, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(f"CALLBOARD_SERVE_{name}", form.format("shop"))
    with pytest.raises(click.UsageError, match=f"CALLBOARD_SERVE_{name} = .*{cause}"):
        read_settings()


@each_form
def test_a_path_is_checked_in_flags_and_files_too(form: str, cause: str) -> None:
    with pytest.raises(click.UsageError, match=f"--data-dir = .*{cause}"):
        read_settings("--data-dir", form.format("shop"))
    escaped = "".join(f"\\u{ord(each):04x}" for each in form.format("shop"))
    with pytest.raises(click.UsageError, match=f"r1.toml: data-dir = .*{cause}"):
        read_config(f'data-dir = "{escaped}"')


@each_form
@pytest.mark.parametrize("name", ["NAMESPACE", "TLS_CA_FILE"])
@pytest.mark.parametrize("build", [make_host, Router])
def test_hosts_and_routers_name_the_variable_and_cause(
    build: Callable[[], object], name: str, form: str, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(f"CALLBOARD_{name}", form.format("orders"))
    with pytest.raises(ValueError, match=f"CALLBOARD_{name} = .*{cause}"):
        build()


@pytest.mark.parametrize("name", ["CALLBOARD_ADDRESS", "CALLBOARD_LISTEN"])
def test_a_quoted_address_is_explained(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, '"127.0.0.1:7301"')
    with pytest.raises(ValueError, match=f"{name} = .*its quotes"):
        make_host()


@pytest.mark.parametrize("name", ["NAMESPACE", "DAPR_SENTRY_TOKEN_FILE"])
def test_dapr_variables_are_checked(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, '"x"')
    with pytest.raises(click.UsageError, match=f"{name} = .*its quotes"):
        read_settings("--tls-enabled", "--trust-anchors-file=ca", "--sentry-address=sentry:443")


def test_the_trace_file_is_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CALLBOARD_TRACE_FILE", "'trace'")
    with pytest.raises(ValueError, match="its quotes"):
        from_environment("host")


@pytest.mark.parametrize("form", FORMS)
def test_a_path_that_exists_opens(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = Path(form.format("shop"))
    directory.mkdir(parents=True)
    monkeypatch.setenv("CALLBOARD_SERVE_DATA_DIR", str(directory))
    assert read_settings().engine.data_dir == directory


def test_a_new_path_may_be_in_an_oddly_named_directory(tmp_path: Path) -> None:
    (tmp_path / "disk #2").mkdir()
    assert read_settings(f"--data-dir={tmp_path}/disk #2/r1").engine.data_dir == tmp_path / "disk #2/r1"


def test_an_explicit_name_is_taken_literally(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CALLBOARD_NAMESPACE", '"orders"')
    monkeypatch.setenv("CALLBOARD_SERVE_ETCD_PREFIX", "/shop # 1")
    assert make_host(namespace='"orders"').namespace == '"orders"'
    with load_command("lookup").make_context("lookup", ['--namespace="orders"', "Cart", "a"]) as context:
        assert context.params["namespace"] == '"orders"'
    assert "prefix='/shop # 1'" in repr(read_settings(*ON_ETCD, "--etcd-prefix=/shop # 1").engine)


def test_a_number_that_is_read_as_meant_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CALLBOARD_SERVE_PORT", "7001\r")
    assert read_settings().port == 7001


def test_a_quoted_store_is_refused_without_its_password() -> None:
    result = CliRunner().invoke(
        main, ["actor", "list", "Cart"], env={"CALLBOARD_ACTOR_STORE": '"postgresql://ada:secret@db/shop"'}
    )
    assert (result.exit_code, "its quotes" in result.stderr, "secret" in result.output) == (2, True, False)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ('data-dir = ""', "it is empty"),
        ("[data-dir]", "it is empty"),
        (r'data-dir = "data\temp"', "control character"),
        ("data-dir = true", "one name or path"),
        ('data-dir = ["a", "b"]', "one name or path"),
        ("log-file = false", "one name or path"),
        ("id = 1.10", "one name or path"),
        ('log-outputs = ["stderr", "~/r1.log"]', "~ is not expanded"),
        ('tls-enabled = ""', "write true or false"),
    ],
)
def test_a_toml_value_is_not_misread(line: str, cause: str) -> None:
    with pytest.raises(click.UsageError, match=cause):
        read_config(line)


def test_toml_lists_are_still_read() -> None:
    settings = read_config('engine = "etcd"\netcd-endpoints = ["127.0.0.1:1", "[::1]:2"]\nlog-outputs = ["a", "b"]')
    assert "endpoints='127.0.0.1:1,[::1]:2'" in repr(settings.engine)
