"""Changes a running process's TLS files one at a time, and checks which of them it uses."""

import os
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from cryptography import x509
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from callboard.transport import tls
from callboard.transport.identity import HostIdentity
from harness.cluster.certificates import CertificateAuthority

IDENTITY = HostIdentity("shop", "a")
AUTHORITIES = {"old": CertificateAuthority(), "new": CertificateAuthority()}
BUNDLES = {name: each.certificate_pem for name, each in AUTHORITIES.items()}
PAIRS = {name: AUTHORITIES["old"].issue(IDENTITY) for name in ("first", "second")}
CONTENTS = {
    "ca": BUNDLES | {"old and new": b"".join(BUNDLES.values())},
    "key": {name: key for name, (_, key) in PAIRS.items()},
    "certificate": {
        f"{key} by {issuer}": authority.certify(x509.load_pem_x509_certificate(certificate).public_key(), IDENTITY)
        for key, (certificate, _) in PAIRS.items()
        for issuer, authority in AUTHORITIES.items()
    },
}
"""The versions of each file, by name."""


class TlsMachine(RuleBasedStateMachine):
    """A process uses the last files that were consistent, whichever of them changed last."""

    def __init__(self) -> None:
        super().__init__()
        self.stack = ExitStack()
        self.stack.enter_context(pytest.MonkeyPatch.context()).setattr(tls, "POLL_INTERVAL_S", 0)
        self.directory = Path(self.stack.enter_context(TemporaryDirectory()))
        self.seconds = count(1)
        self.written = {"ca": "old", "certificate": "first by old", "key": "first"}
        self.expected = dict(self.written)
        for file, version in self.written.items():
            self.write(file, CONTENTS[file][version], in_place=True)
        self.reloader = tls.CertificateReloader(tls.TlsFiles(*map(self.directory.joinpath, self.written)), IDENTITY)

    def write(self, file: str, content: bytes, *, in_place: bool) -> None:
        """Change either the modification time or the inode, as `cp` or `rsync --times` may."""
        path = self.directory / file
        target = path if in_place else self.directory / "next"
        modified_s = next(self.seconds) if in_place else path.stat().st_mtime
        if not in_place:  # keep the old inode, so that its number is not reused
            (self.directory / f"old-{next(self.seconds)}").hardlink_to(path)
        target.write_bytes(content)
        os.utime(target, (modified_s, modified_s))
        target.replace(path)

    @rule(
        change=st.sampled_from([(file, version) for file, versions in CONTENTS.items() for version in versions]),
        how=st.sampled_from(["rename", "overwrite", "write in two parts", "delete first"]),
    )
    def replace(self, change: tuple[str, str], how: str) -> None:
        file, version = change
        if how == "write in two parts":
            self.write(file, CONTENTS[file][version][:100], in_place=True)
            self.check()
        elif how == "delete first":
            (self.directory / file).unlink()
            self.check()
        self.write(file, CONTENTS[file][version], in_place=how != "rename")
        self.written[file] = version
        key, issuer = self.written["certificate"].split(" by ")
        if key == self.written["key"] and issuer in self.written["ca"]:
            self.expected = dict(self.written)
        self.check()

    def check(self) -> None:
        used = self.reloader.current()
        for file, version in self.expected.items():
            assert getattr(used, file) == CONTENTS[file][version], f"the {file} in use is not {version!r}"

    def teardown(self) -> None:
        self.stack.close()


TlsMachine.TestCase.settings = settings(max_examples=settings().max_examples // 3, stateful_step_count=10)
