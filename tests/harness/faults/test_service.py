"""Tests how the fault suite takes a user's service. tests/faults/test_smoke.py runs one."""

import os
import shlex
import subprocess
from pathlib import Path
from random import Random

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from attrs import evolve

from harness.checkers.history import Recorder
from harness.checkers.shards import check_fences_rise, check_served, find_overlaps, list_acks
from harness.checkers.verdict import Verdict
from harness.cluster.agents import ServiceProcess
from harness.cluster.processes import HOST, PortLease, Process, wait_until
from harness.faults.campaign import explain_failure
from harness.faults.scenarios import SCENARIOS, on
from harness.faults.schedules import Schedule, format_replay_command
from harness.faults.service.controls import MISTAKES, write_broken_counter
from harness.faults.service.scenarios import DEFAULT, then
from harness.faults.service.setup import add_service
from harness.faults.validation import check
from harness.workloads.probes import Prober, UnservedError


def test_a_service_replaces_the_example_and_its_workload(tmp_path: Path) -> None:
    (tmp_path / "kv").touch(0o755)
    schedules = add_service(SCENARIOS, "MODE=fast ./kv 'a b'", str(tmp_path), 64, None)
    assert DEFAULT.name in [each.name for each in schedules]
    for each in schedules:
        assert each.service
        assert (each.hosts, each.application, each.service.shards) == (0, "", 64)
        assert each.service.commands == ("MODE=fast ./kv 'a b'",)


@pytest.mark.parametrize(
    ("command", "complaint"),
    [("./kv", "'./kv' is not an executable file"), ("A=1", "cannot run"), ("sh 'a", "No closing quotation")],
)
def test_a_command_that_cannot_run_is_an_error_and_not_a_skipped_run(
    command: str, complaint: str, tmp_path: Path
) -> None:
    with pytest.raises(ValueError, match=complaint):
        add_service(SCENARIOS, command, str(tmp_path), None, None)


@pytest.mark.parametrize(
    ("schedule", "complaint"),
    [
        (evolve(DEFAULT, service=None), "hosts is 0, which needs a service"),
        (evolve(DEFAULT, hosts=1, has_tls=True), "has_tls needs a schedule without hosts"),
        (add_service([DEFAULT], "true", "/", 2, None)[0], "shards 2 must be from 3"),
        (evolve(DEFAULT, faults=(then("polls", "a1", 1),)), "target 'a1' must be one of: s1, s2, s3"),
        (evolve(DEFAULT, faults=(then("kill", "s4", 1),)), "target 's4' must be one of: a1, "),
        (evolve(DEFAULT, faults=(on("hosts", "handoff", "a1", 0, 1),)), "needs a service, and the lane 'services'"),
        (evolve(DEFAULT, faults=(then("polls", "s1", 1), on("x", "partition", "a1", 0, 1))), "need one lane"),
    ],
)
def test_an_invalid_schedule_of_a_service_is_rejected(schedule: Schedule, complaint: str) -> None:
    with pytest.raises(ValueError, match=complaint):
        check(schedule)


@pytest.mark.parametrize("name", MISTAKES)
def test_each_mistake_fits_the_example(name: str, tmp_path: Path) -> None:
    source = (write_broken_counter(name, tmp_path / "broken") / "lease.py").read_text()
    assert compile(source, name, "exec")


async def test_a_former_owner_is_asked_as_soon_as_the_next_one_has_answered(tmp_path: Path) -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        return web.Response(text=fences[request.url.port])

    old, new, recorder = Process("s1", [], tmp_path), Process("s2", [], tmp_path), Recorder()
    async with RawTestServer(answer) as first, RawTestServer(answer) as second:
        fences = {first.port: "1", second.port: "refused"}
        addresses = {old: f"{HOST}:{first.port}", new: f"{HOST}:{second.port}"}
        prober = Prober(addresses, 1, recorder, Random(1), period_s=3600)  # so no regular probe finds the overlap
        async with prober.keep_probing():
            await wait_until(lambda: prober.has_served(old, 0), what="the first probe")
            fences[second.port] = "2"
            assert await prober.probe(new, 0)
            await wait_until(lambda: bool(find_overlaps(list_acks(recorder.history()))), what="the overlap")


@pytest.mark.parametrize(("status", "body"), [(200, ""), (200, "undefined"), (421, "")])
async def test_status_200_for_a_shard_that_a_process_lacks_is_no_refusal(
    status: int, body: str, tmp_path: Path
) -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        return web.Response(text="1") if request.path == "/probe/0" else web.Response(status=status, text=body)

    service, recorder = Process("s1", [], tmp_path), Recorder()
    async with RawTestServer(answer) as server:
        prober = Prober({service: f"{HOST}:{server.port}"}, 2, recorder, Random(1))
        async with prober.keep_probing():
            assert [await prober.probe(service, shard) for shard in (0, 1, 1)] == [True, False, False]
    result = check_fences_rise(recorder.history())
    if status == 200:
        assert result.verdict is Verdict.INVALID
        assert result.explanation[:-1] == (f"shard 1: s1 answered with status 200 and {body!r}, which is not a fence",)
    else:
        assert result.verdict is Verdict.NOT_EXERCISED


@pytest.mark.process
async def test_a_reply_that_a_kill_has_cut_off_is_a_refusal(tmp_path: Path) -> None:
    async def answer(_: web.BaseRequest) -> web.Response:
        service.kill()
        return web.Response()

    service, recorder = Process("s1", ["/bin/sleep", "600"], tmp_path / "log"), Recorder()
    async with RawTestServer(answer) as server:
        service.start()
        prober = Prober({service: f"{HOST}:{server.port}"}, 1, recorder, Random(1))
        async with prober.keep_probing():
            assert not await prober.probe(service, 0)
    assert check_fences_rise(recorder.history()).verdict is Verdict.NOT_EXERCISED


@pytest.mark.slow
@pytest.mark.process
async def test_signals_reach_the_children_of_a_service(tmp_path: Path) -> None:
    service = ServiceProcess("s1", ["/bin/sh", "-c", "sleep 600 & echo $!; wait"], tmp_path / "log", dict(os.environ))
    service.start()
    try:
        await wait_until(lambda: service.log_path.read_text().endswith("\n"), what="the child's id")
        status = Path(f"/proc/{int(service.log_path.read_text())}/stat")
        await service.suspend()
        await wait_until(lambda: ") T " in status.read_text(), what="the child is frozen")
    finally:
        service.kill()


async def test_a_quoted_fence_ends_the_wait_and_is_not_reported_as_a_refusal(tmp_path: Path) -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        return web.Response(text='"7"') if request.path == "/probe/0" else web.Response(status=421)

    service, recorder = Process("s1", [], tmp_path), Recorder()
    async with RawTestServer(answer) as server:
        prober = Prober({service: f"{HOST}:{server.port}"}, 2, recorder, Random(1))
        async with prober.keep_probing():
            assert [await prober.probe(service, shard) for shard in (0, 1)] == [False, False]
            with pytest.raises(UnservedError, match="without a fence"):
                await prober.wait_served(3600)
    assert '"7"' in check_fences_rise(recorder.history()).explanation[0]
    assert check_served(recorder.history()).verdict is Verdict.NOT_EXERCISED


@pytest.mark.slow
@pytest.mark.process
async def test_a_service_on_another_port_is_told_where_to_listen(tmp_path: Path) -> None:
    lease, recorder = PortLease(1), Recorder()
    service = Process("s1", ["sh", "-c", "echo on 8080; yes no agent | head -5; exec sleep 600"], tmp_path / "log")
    prober = Prober({service: f"{HOST}:{lease.ports[0]}"}, 1, recorder, Random(1))
    service.start()
    try:
        await wait_until(lambda: service.log_path.read_text().count("no agent") == 5, what="its output")
        async with prober.keep_probing():
            assert not await prober.probe(service, 0)
            with pytest.raises(UnservedError):
                await prober.wait_served(0.01)
    finally:
        service.kill()
        lease.release()
    finding = check_served(recorder.history()).explanation
    assert finding[0].endswith(f"does not listen on 127.0.0.1:$PORT, which is {HOST}:{lease.ports[0]}")
    assert [line.partition("| ")[2] for line in finding[1:-1]] == ["on 8080", "no agent"]


def test_the_replay_command_works_in_the_users_directory_and_keeps_the_ports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(PortLease, "candidates", range(24_000, 24_200))
    words = shlex.split(format_replay_command(Path("my run.json")))
    assert words[-4:] == ["--fault-ports", "24000-24199", "--fault-schedule", str(tmp_path / "my run.json")]
    subprocess.run([*words[:3], "test", "-f", words[words.index("pytest") + 1]], check=True)


def test_a_failure_is_explained_in_80_columns() -> None:
    long = "a probe was sent " * 10
    results = {"problems": [long], "results": [{"checker": "shard_owner", "verdict": "invalid", "explanation": [long]}]}
    *lines, _command = explain_failure(Path("/run"), results).splitlines()
    assert max(map(len, lines)) <= 80
    assert "".join(lines).count("probe") == 20
