"""Tests config file parsing and validation for `callboard serve --config FILE`."""

from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from structlog.testing import capture_logs

from callboard.cli.main import main
from harness.cluster.certificates import DAY, CertificateAuthority

VALID_CONFIG = """
id = "r1"
lease = "5s"
data-dir = "DATA"
tls-enabled = false

[initial-cluster]
r1 = "127.0.0.1:8201"
r2 = "127.0.0.1:8202"
r3 = "127.0.0.1:8203"
"""


def check(tmp_path: Path, text: str, **environment: str) -> Result:
    file = tmp_path / "r1.toml"
    file.write_text(text, encoding="utf-8")
    return CliRunner().invoke(main, ["config", "check", str(file)], env=environment)


def test_environment_overrides_config_file(tmp_path: Path) -> None:
    result = check(tmp_path, VALID_CONFIG, CALLBOARD_SERVE_PORT="7001", CALLBOARD_SERVE_DATA_DIR="OTHER")
    assert result.exit_code == 0, result.output
    assert [line.split(maxsplit=1)[-1].strip() for line in result.stdout.splitlines()] == [
        "r1",
        "pysyncobj",
        "r1, r2, r3",
        "OTHER",
        "127.0.0.1:7001, without TLS",
    ]


@pytest.mark.parametrize("ending", ["\r\n", "\r"])
def test_line_endings_do_not_matter(tmp_path: Path, ending: str) -> None:
    assert check(tmp_path, VALID_CONFIG.replace("\n", ending)).output == check(tmp_path, VALID_CONFIG).output


def test_certificates_from_sentry_count_as_tls(tmp_path: Path) -> None:
    result = check(tmp_path, 'tls-enabled = true\ntls-ca-file = "ca.pem"\nsentry-address = "sentry:443"')
    assert "*:50005, TLS" in result.stdout


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("prot = 1", "r1.toml: `callboard serve` has no flag --prot; did you mean port?"),
        ('tls-ca-file = "~/ca"', "r1.toml: tls-ca-file = '~/ca': ~ is not expanded"),
        ("port = 99999", "r1.toml: port = '99999': 99999 is not in the range"),
        ("drain = 9", "r1.toml: drain = '9': '9' is not a duration"),
        ('raft-logstore-path = "x"', "r1.toml: data-dir is given twice, under two names"),
        ('tls-key-file = "k"', "--tls-key-file has no effect without --tls-enabled: refusing to start without TLS"),
        ('raft-listen-address = "0.0.0.0:1"', "would use 0.0.0.0 without TLS: enable TLS or pass"),
        ("port = 8201", "--port and the consensus port are both 8201"),
        ('metrics-port = 8080\nmetrics-listen-address = "0.0.0.0"', "--healthz-port and --metrics-port are both 8080"),
        ("port 1", "r1.toml is not valid TOML"),
        ("port =\xa01", r"(at line 1, column 7): 'port =\xa01'"),
    ],
)
def test_config_errors_name_file_key_and_value(tmp_path: Path, line: str, text: str) -> None:
    result = check(tmp_path, f"{line}\n{VALID_CONFIG}")
    assert (result.exit_code, result.stdout) == (2, "")
    assert text in result.stderr
    assert "Usage: callboard serve" not in result.stderr


def test_top_level_key_inside_a_toml_table_is_reported(tmp_path: Path) -> None:
    result = check(tmp_path, VALID_CONFIG + "await-restore = true")
    assert result.exit_code == 2
    assert "r1.toml: move await-restore above the line [initial-cluster]" in result.stderr


@pytest.mark.parametrize("line", ['metrics-listen-address = "127.0.0.2"', "enable-metrics = false"])
def test_same_port_is_allowed_if_listeners_do_not_conflict(tmp_path: Path, line: str) -> None:
    result = check(tmp_path, f"metrics-port = 8080\n{line}\n{VALID_CONFIG}")
    assert result.exit_code == 0, result.output


def test_a_misspelled_environment_variable_is_reported(tmp_path: Path) -> None:
    with capture_logs() as logs:
        result = check(tmp_path, "\ufeff" + VALID_CONFIG, CALLBOARD_SERVE_LEESE="9s")  # Windows editors write a BOM
    assert result.exit_code == 0, result.output
    assert [(line["variable"], line["did_you_mean"]) for line in logs] == [
        ("CALLBOARD_SERVE_LEESE", "CALLBOARD_SERVE_LEASE")
    ]


def test_config_check_validates_etcd_certificate(tmp_path: Path) -> None:
    files, config = CertificateAuthority().write(tmp_path, "localhost", valid=DAY), tmp_path / "etcd.toml"
    config.write_text(
        f'id = "a"\nengine = "etcd"\ninitial-cluster = "a=a:1,b=b:1"\netcd-endpoints = "127.0.0.1:2379"\n'
        f'etcd-ca-file = "{files.ca}"\netcd-cert-file = "{files.certificate}"\netcd-key-file = "{files.key}"\n'
    )
    assert CliRunner().invoke(main, ["config", "check", str(config)]).exit_code == 0
    CertificateAuthority().write(tmp_path, "localhost", valid=-DAY / 2)
    result = CliRunner().invoke(main, ["config", "check", str(config)])
    assert (result.exit_code, "for etcd expired" in " ".join(result.output.split())) == (1, True)


def test_a_config_file_cannot_include_another(tmp_path: Path) -> None:
    (tmp_path / "given").write_text('config = "other"')
    assert "has no flag --config" in CliRunner().invoke(main, ["config", "check", str(tmp_path / "given")]).output
