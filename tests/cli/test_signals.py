"""Commands get the signals of a container's runtime and of a terminal."""

import os
import pty
import signal
import subprocess
import sys

import pytest

from harness.cluster.processes import DEADLINE_S

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

AS_PROCESS_1 = "unshare", "--map-root-user", "--pid", "--kill-child", sys.executable
TERMINATED_DURING_IMPORTS = """
import os, signal, sys
from callboard.cli.main import main
sys.addaudithook(lambda event, what: event == "import" and what[0] == "asyncio" and os.kill(1, signal.SIGTERM))
main()
"""
IN_TERMINAL = (
    "import os, signal, sys; signal.signal(signal.SIGHUP, signal.SIG_DFL); "  # the tests may run under nohup
    "os.login_tty(0); from callboard.cli.main import main; main()"
)
WAIT = "echo ready; while :; do sleep 0.05; done"


@pytest.fixture
def as_process_1():
    if subprocess.run([*AS_PROCESS_1, "-c", ""], capture_output=True, check=False).returncode:
        pytest.skip("needs unprivileged user namespaces")
    return AS_PROCESS_1


@pytest.mark.parametrize("command", ["serve", "run"])
def test_process_1_exits_at_a_sigterm_during_its_start(command, as_process_1):
    line = [*as_process_1, "-c", TERMINATED_DURING_IMPORTS, command, "--help"]
    assert subprocess.run(line, capture_output=True, check=False).returncode == 128 + signal.SIGTERM


def test_run_as_process_1_forwards_a_later_sigterm(as_process_1):
    unshare, *options = as_process_1
    script = f"trap 'exit 7' TERM; kill 1; {WAIT}"
    line = [unshare, "--mount-proc", *options, "-m", "callboard", "run", "--", "sh", "-c", script]
    result = subprocess.run(line, capture_output=True, check=False, timeout=DEADLINE_S)
    assert result.returncode == 7, result.stderr


def test_run_forwards_the_sighup_of_a_closed_terminal(tmp_path):
    terminal, inside = pty.openpty()
    script = f"trap 'touch hung-up; exit' HUP; {WAIT}"
    line = [sys.executable, "-c", IN_TERMINAL, "run", "--", "sh", "-c", script]
    with subprocess.Popen(line, stdin=inside, stdout=inside, stderr=inside, cwd=tmp_path) as running:
        try:
            os.close(inside)
            assert os.read(terminal, 5) == b"ready"
            os.close(terminal)
            running.wait(DEADLINE_S)
        finally:
            running.kill()
    assert (tmp_path / "hung-up").exists()
