"""Runs `TlsMachine`, and shows that it can fail."""

import pytest

from tests.properties.reference.tls_machine import TlsMachine
from tests.support.machines import assert_finds

pytestmark = pytest.mark.slow

TestTlsFiles = TlsMachine.TestCase


@pytest.mark.catches("only_the_certificate_is_watched")
def test_failure_to_reload_a_changed_ca_bundle_is_detected() -> None:
    assert_finds(TlsMachine, "only_the_certificate_is_watched", "in use is not")
