"""Tests the reading of memory limits, on this machine and on copies of the kernel's files."""

import resource
import sys
from pathlib import Path

import pytest

from callboard.util.memory import MemoryUsage, read_all_limits, read_resource_limits

MB = 1 << 20
OWN = 3 * MB
MACHINE = MemoryUsage("machine", 1000 * MB, 400 * MB, OWN)
V2_STAT = "anon 100\nfile 9000\nkernel_stack 1\npagetables 2\nsock 4\nshmem 8\nanon_thp 50\nslab_unreclaimable 16\n"


def write_files(root: Path, cgroup: str, files: dict[str, str]) -> None:
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()} | {
        "proc/self/cgroup": cgroup,
        "proc/self/status": "VmSize:\t9216 kB\nRssAnon:\t2048 kB\nRssShmem:\t1024 kB\nVmData:\t5120 kB\n",
        "proc/meminfo": "MemTotal: 1024000 kB\nMemFree: 1 kB\nMemAvailable: 614400 kB\n",
    }
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.fixture
def resource_limits(monkeypatch: pytest.MonkeyPatch) -> dict[int, int]:
    limits: dict[int, int] = {}
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (limits.get(kind, resource.RLIM_INFINITY), None))
    return limits


@pytest.mark.usefixtures("resource_limits")
def test_each_enclosing_cgroup_with_a_limit_counts_without_its_page_cache(tmp_path: Path) -> None:
    files = {"pods/memory.max": "max\n", "pods/pod/memory.max": "700\n", "pods/pod/memory.high": "max\n"}
    files |= {"pods/pod/app/memory.max": "500\n", "pods/pod/app/memory.high": "300\n"}
    files |= {"pods/pod/memory.stat": "anon 200\n", "pods/pod/app/memory.stat": V2_STAT}
    write_files(tmp_path, "0::/pods/pod/app\n", files)
    pod = tmp_path / "sys/fs/cgroup/pods/pod"
    expected = [MACHINE, MemoryUsage(str(pod / "app"), 300, 131, OWN), MemoryUsage(str(pod), 700, 200, OWN)]
    assert read_all_limits(tmp_path) == expected


@pytest.mark.usefixtures("resource_limits")
@pytest.mark.parametrize(("limit", "is_found"), [(300, True), (9223372036854771712, False)])
def test_container_finds_its_version_1_cgroup_at_the_top_of_the_mount(
    tmp_path: Path, limit: int, is_found: bool
) -> None:
    stat = "rss 1\ntotal_cache 9000\ntotal_rss 100\ntotal_rss_huge 50\ntotal_shmem 8\n"
    files = {"memory/memory.limit_in_bytes": f"{limit}\n", "memory/memory.stat": stat}
    write_files(tmp_path, "4:memory:/docker/abc\n2:cpu,cpuacct:/docker/abc\n0::/\n", files)
    cgroup = MemoryUsage(str(tmp_path / "sys/fs/cgroup/memory"), 300, 108, OWN)
    assert read_all_limits(tmp_path) == [MACHINE, cgroup][: 1 + is_found]


@pytest.mark.usefixtures("resource_limits")
def test_container_finds_the_limit_of_a_version_1_cgroup_above_its_own(tmp_path: Path) -> None:
    stat = "hierarchical_memory_limit 300\ntotal_rss 100\n"
    files = {"memory/memory.limit_in_bytes": "9223372036854771712\n", "memory/memory.stat": stat}
    write_files(tmp_path, "4:memory:/ecs/task/container\n", files)
    assert read_all_limits(tmp_path) == [MACHINE, MemoryUsage(str(tmp_path / "sys/fs/cgroup/memory"), 300, 100, OWN)]


@pytest.mark.parametrize(
    ("hidden", "limits"),
    [
        ("proc/meminfo", [300, 10 * MB]),
        ("proc/self/status", [1000 * MB, 300]),
        ("proc/self/cgroup", [1000 * MB, 300, 10 * MB]),
        ("sys/fs/cgroup/memory.max", [1000 * MB, 10 * MB]),
        ("sys/fs/cgroup/memory.stat", [1000 * MB, 300, 10 * MB]),
    ],
)
def test_unreadable_file_costs_only_its_own_limit(
    tmp_path: Path, resource_limits: dict[int, int], hidden: str, limits: list[int]
) -> None:
    write_files(tmp_path, "0::/\n", {"memory.max": "300\n", "memory.stat": V2_STAT})
    resource_limits[resource.RLIMIT_DATA] = 10 * MB
    (tmp_path / hidden).unlink()
    (tmp_path / hidden).mkdir()  # even root cannot read that
    assert [each.limit for each in read_all_limits(tmp_path) if each.used] == limits


def test_resource_limits_count_what_the_kernel_counts(tmp_path: Path, resource_limits: dict[int, int]) -> None:
    write_files(tmp_path, "0::/\n", {})
    assert read_resource_limits(tmp_path) == []
    resource_limits.update({resource.RLIMIT_DATA: 10 * MB, resource.RLIMIT_AS: 20 * MB})
    expected = [MemoryUsage("RLIMIT_DATA", 10 * MB, 5 * MB, 5 * MB), MemoryUsage("RLIMIT_AS", 20 * MB, 9 * MB, 9 * MB)]
    assert read_resource_limits(tmp_path) == expected
    assert read_all_limits(tmp_path) == [MACHINE, *expected]


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_this_machine_reports_the_memory_of_this_process() -> None:
    machine = read_all_limits()[0]
    assert MB < machine.own < machine.limit
    assert 0 < machine.used < machine.limit
