"""Tests the etcd engine's settings."""

from typing import Any

import pytest

from callboard.consensus.etcd_engine.settings import EtcdSettings
from callboard.consensus.interface import EngineStartError


@pytest.mark.parametrize(
    "settings",
    [{"endpoints": "etcd.example:2379", "allow_plaintext": True}, {"endpoints": "[::1]:1", "prefix": "/" + "p" * 199}],
)
def test_boundary_settings_are_accepted(settings: dict[str, Any]) -> None:
    EtcdSettings(**settings)


def test_prefix_must_be_utf8():
    with pytest.raises(ValueError, match=r"--etcd-prefix .* is not valid UTF-8"):
        EtcdSettings(endpoints="[::1]:1", prefix="/\udcff")


def test_password_file_is_bounded(tmp_path):
    settings = EtcdSettings(endpoints="[::1]:1", user="u", password_file=tmp_path / "password")
    settings.password_file.write_bytes(b"x" * (2**20 + 1))
    with pytest.raises(EngineStartError, match="password: it is larger than the limit of 1,048,576 bytes"):
        settings.read_password()


def test_password_file_may_have_a_byte_order_mark_but_must_be_utf8(tmp_path):
    settings = EtcdSettings(endpoints="[::1]:1", user="u", password_file=tmp_path / "password")
    settings.password_file.write_bytes("sécret\r\n".encode("utf-8-sig"))
    assert settings.read_password() == "sécret"
    settings.password_file.write_bytes("secret".encode("utf-16"))
    with pytest.raises(EngineStartError, match="password is not UTF-8 text"):
        settings.read_password()
