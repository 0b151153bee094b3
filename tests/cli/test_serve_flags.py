"""Tests the flags of `callboard serve`: Dapr-compatible defaults and one-line validation errors."""

from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from callboard.cli import serve as serve_module
from callboard.cli.main import main
from callboard.server.dapr.sentry import KUBERNETES_TOKEN
from callboard.server.leader_address import resolve_own_address
from callboard.server.settings import ServerSettings
from callboard.transport.tls import TlsFiles


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[ServerSettings]:
    """Stub out the server, and collect the settings that `callboard serve` passes to it."""
    settings: list[ServerSettings] = []

    def run(given: ServerSettings) -> int:
        settings.append(given)
        return 0

    monkeypatch.setattr(serve_module, "run", run)
    monkeypatch.setattr(serve_module, "start_logging", lambda _flags: None)
    return settings


def invoke(*arguments: str, environment: dict[str, str] | None = None) -> Result:
    return CliRunner().invoke(main, ["serve", *arguments], env=environment)


UPSTREAM_DEFAULTS: dict[str, Any] = {
    "id": "dapr-placement-0",
    "initial-cluster": "dapr-placement-0=127.0.0.1:8201",
    "port": 50005,
    "healthz-port": 8080,
    "tls-enabled": "false",
    "metadata-enabled": "false",
    "replicationFactor": 100,
    "keepalive-time": "2s",
    "keepalive-timeout": "3s",
    "disseminate-timeout": "8s",
    "disseminate-coalesce-window": "0s",
    "trust-domain": "localhost",
    "mode": "standalone",
    "max-api-level": 10,
    "min-api-level": 0,
    "log-level": "info",
    "log-as-json": "false",
    "enable-metrics": "true",
    "metrics-port": 9090,
}


@pytest.mark.parametrize("flag", sorted(UPSTREAM_DEFAULTS))
def test_dapr_placement_flags_keep_their_defaults(flag: str) -> None:
    options = {name: option for option in serve_module.serve.params for name in option.opts}
    option = options[f"--{flag}"]
    assert option.default == UPSTREAM_DEFAULTS[flag]


@pytest.mark.parametrize("dash", ["-", "--"])
def test_dapr_placement_flags_are_accepted_with_one_dash_or_two(
    dash: str, started: list[ServerSettings], tmp_path: Path
) -> None:
    given = {**UPSTREAM_DEFAULTS, "listen-address": "127.0.0.1", "healthz-listen-address": "127.0.0.1"}
    given |= {"metrics-listen-address": "127.0.0.1", "sentry-address": "dapr-sentry:443"}
    given |= {"raft-logstore-path": str(tmp_path), "inmem-store-enabled": "false", "trust-anchors-file": "ca.pem"}
    result = invoke(*(f"{dash}{name}={value}" for name, value in given.items()))
    assert result.exit_code == 0, result.output
    assert started[0].engine.data_dir == tmp_path
    assert started[0].engine.name == "pysyncobj"


def test_space_separated_values_and_bare_booleans_are_parsed(started: list[ServerSettings]) -> None:
    result = invoke("-port", "6000", "-metadata-enabled", "--disseminate-timeout", "1m30s", "-log-as-json")
    assert result.exit_code == 0, result.output
    settings = started[0]
    assert (settings.port, settings.metadata_enabled) == (6000, True)
    assert settings.sidecars.round_timeout_ms == 90_000


def test_environment_variables_set_flags(started: list[ServerSettings]) -> None:
    environment = {
        "DAPR_PLACEMENT_METADATA_ENABLED": "true",
        "CALLBOARD_SERVE_PORT": "7001",
        "CALLBOARD_SERVE_LEASE": "5s",
    }
    assert invoke(environment=environment).exit_code == 0
    assert (started[0].metadata_enabled, started[0].port) == (True, 7001)
    assert started[0].host_service.handoff.lease_ms == 5000


def test_plaintext_defaults_to_loopback(started: list[ServerSettings]) -> None:
    assert invoke().exit_code == 0
    assert invoke("--listen-address", "0.0.0.0").exit_code == 0
    assert [s.listen_address for s in started] == ["127.0.0.1", "0.0.0.0"]
    assert [s.healthz_address for s in started] == ["127.0.0.1", "0.0.0.0"]


@pytest.mark.parametrize("program", ["./placement", "/placement"])
@pytest.mark.parametrize(
    ("flags", "address", "engine"),
    [
        ("", "", "memory"),
        ("-raft-logstore-path /data", "", "pysyncobj"),
        ("-inmem-store-enabled=false -listen-address 127.0.0.1", "127.0.0.1", "pysyncobj"),
        ("-id a -initial-cluster a=a:1,b=b:1,c=c:1 -raft-allow-plaintext", "", "pysyncobj"),
    ],
)
def test_dapr_program_name_selects_dapr_defaults(
    program: str, flags: str, address: str, engine: str, started: list[ServerSettings]
) -> None:
    result = CliRunner().invoke(main, [program, "-port", "50006", *flags.split()])
    assert result.exit_code == 0, result.output
    assert (started[0].port, started[0].listen_address, started[0].engine.name) == (50006, address, engine)


def test_tls_defaults_to_all_interfaces(started: list[ServerSettings]) -> None:
    files = ("--tls-ca-file=ca", "--tls-cert-file=cert", "--tls-key-file=key")
    assert invoke("--tls-enabled", *files).exit_code == 0
    assert started[0].tls is not None
    assert started[0].listen_address == ""
    assert started[0].engine.tls == started[0].tls
    on_etcd = ("--engine=etcd", "--etcd-endpoints=[::1]:1", "--id=a", "--initial-cluster=a=10.0.0.1:8201")
    assert invoke("--tls-enabled", *files, *on_etcd).exit_code == 0
    assert resolve_own_address(started[1], 50005) == "10.0.0.1:50005", "followers relay hosts to this address"


def test_dapr_chart_arguments_enable_sentry(started: list[ServerSettings]) -> None:
    anchors = "/var/run/secrets/dapr.io/tls/ca.crt"
    result = invoke(
        "--tls-enabled",
        "--trust-domain=cluster.local",
        f"--trust-anchors-file={anchors}",
        "--sentry-address=dapr-sentry.dapr-system.svc.cluster.local:443",
        "--mode=kubernetes",
        environment={"NAMESPACE": "dapr-system"},
    )
    assert result.exit_code == 0, result.output
    sentry = started[0].sentry
    assert sentry is not None
    assert str(sentry.identity("dapr-placement")) == "spiffe://cluster.local/ns/dapr-system/dapr-placement"
    assert (sentry.anchors, sentry.token) == (Path(anchors), KUBERNETES_TOKEN)
    assert started[0].listen_address == ""
    certified = started[0].with_certificates(TlsFiles(Path("ca"), Path("identity"), Path("identity")))
    assert certified.engine.tls == certified.tls


def test_storage_is_durable_unless_memory_is_requested(started: list[ServerSettings]) -> None:
    assert invoke("--id=a", "--initial-cluster=a=127.0.0.1:1").exit_code == 0
    assert invoke("--inmem-store-enabled=true").exit_code == 0
    assert invoke("--inmem-store-enabled=false").exit_code == 0
    assert [s.engine.name for s in started] == ["pysyncobj", "memory", "pysyncobj"]
    assert started[0].engine.data_dir == Path("/var/lib/callboard/a")


@pytest.mark.parametrize(
    ("arguments", "address"),
    [
        ((), "10.0.0.1:50005"),
        (("--listen-address=0.0.0.0",), "10.0.0.1:50005"),
        (("--listen-address=192.168.0.9",), "192.168.0.9:50005"),
        (("--advertise-address=example.org:7",), "example.org:7"),
        (("--advertise-address=[fd00::1]:9",), "[fd00::1]:9"),
        (("--engine=etcd", "--etcd-endpoints=[::1]:1", "--listen-address=10.0.0.9"), "10.0.0.9:50005"),
        (("--engine=etcd", "--etcd-endpoints=[::1]:1", "--listen-address=0.0.0.0"), "10.0.0.1:50005"),
    ],
)
def test_advertised_address_is_derived_from_flags(
    arguments: tuple[str, ...], address: str, started: list[ServerSettings]
) -> None:
    result = invoke("--id=a", "--initial-cluster=a=10.0.0.1:8201", *arguments)
    assert result.exit_code == 0, result.output
    assert resolve_own_address(started[0], 50005) == address


def test_raft_dial_flag_overrides_a_peer_address(started: list[ServerSettings]) -> None:
    cluster = "a=10.0.0.1:8201,b=10.0.0.2:8201,c=[::1]:8201"
    result = invoke(
        "--id=a",
        f"--initial-cluster={cluster}",
        "--raft-dial=b=127.0.0.1:99",
        "--raft-listen-address=[::]:7",
        "--raft-allow-plaintext",
    )
    assert result.exit_code == 0, result.output
    engine = started[0].engine
    assert {peer.replica_id: (peer.host, peer.port) for peer in engine.peers} == {
        "a": ("10.0.0.1", 8201),
        "b": ("127.0.0.1", 99),
        "c": ("::1", 8201),
    }
    assert (engine.listen_host, engine.listen_port) == ("::", 7)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("--port=99999",), "--port"),
        (("--port=http",), "--port"),
        (("--disseminate-timeout=soon",), "'soon' is not a duration"),
        (("--disseminate-timeout=8",), "'8' is not a duration"),
        (("--keepalive-time=11s",), "11s is out of range: 1s to 10s is allowed"),
        (("--keepalive-timeout=999ms",), "999ms is out of range"),
        (("--tls-enabled=perhaps",), "'perhaps' is not a valid boolean"),
        (("--tls-enabled=",), "--tls-enabled= needs a value"),
        (("--id=z",), "--id z is not in --initial-cluster, which lists dapr-placement-0 by default: list all"),
        (("--initial-cluster=a",), "'a' is not of the form id=host:port"),
        (("--initial-cluster=a=b:1,a=c:2",), "id 'a' appears twice"),
        (("--initial-cluster=a=::1:5",), "write an IPv6 address in brackets"),
        (("--initial-cluster=a=http://b:5",), "write host:port only, without http://"),
        (("--id=a", "--initial-cluster=a=b:1,c=d:2"), "lists 2 replicas; 1, 3 or 5"),
        (("--raft-snapshot-entries=1",), "--raft-snapshot-entries is 1, but must be at least 2"),
        (("--raft-dial=x=127.0.0.1:1",), "--raft-dial names x"),
        (("--tls-enabled",), "--tls-enabled needs --tls-ca-file, --tls-cert-file, --tls-key-file"),
        (("--tls-cert-file=c",), "--tls-cert-file has no effect without --tls-enabled"),
        (("--etcd-ca-file=ca",), "--etcd-ca-file has no effect with --engine pysyncobj"),
        (("--etcd-user=u",), "--etcd-user has no effect with --engine pysyncobj"),
        (("--engine=etcd", "--raft-tls-key-file=k"), "--raft-tls-key-file has no effect with --engine etcd"),
        (("--engine=etcd", "--etcd-cert-file=c"), "need --etcd-ca-file"),
        (("--inmem-store-enabled=true", "--engine=etcd"), "contradicts --engine etcd"),
        (("--engine=memory", "--id=a", "--initial-cluster=a=b:1,c=d:2,e=f:3"), "the memory engine has one replica"),
        (("--engine=zookeeper",), "--engine"),
        (("--replicationFactor=0",), "--replicationFactor"),
        (("--no-such-flag",), "--no-such-flag"),
        (("--log-level=loud",), "--log-level"),
    ],
)
def test_wrong_flags_are_rejected_with_flag_and_value(
    arguments: tuple[str, ...], words: str, started: list[ServerSettings]
) -> None:
    result = invoke(*arguments)
    assert result.exit_code == 2
    message = result.output.strip().splitlines()[-1]
    assert message.startswith("Error: ")
    assert words in message
    assert not started


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ("--id b -initial-cluster a=a:1 --initial-cluster=b=b:1", "--initial-cluster is given 2 times"),
        ("--raft-dial a=a:1 --raft-dial b=b:1", "--raft-dial is given 2 times"),
        ("--tls-enabled --tls-ca-file ca.pem --sentry-address a:1 --await-restore", "drop --await-restore"),
    ],
)
def test_repeated_or_conflicting_flags_prevent_startup(flags: str, text: str, started: list[ServerSettings]) -> None:
    assert text in invoke(*flags.split()).stderr
    assert not started


@pytest.mark.usefixtures("started")
def test_log_level_is_case_insensitive(monkeypatch: pytest.MonkeyPatch) -> None:
    levels: list[str] = []
    monkeypatch.setattr(serve_module, "start_logging", lambda flags: levels.append(flags["log_level"]))
    assert invoke("--log-level", "DEBUG").exit_code == 0
    assert levels == ["debug"]
