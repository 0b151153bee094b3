"""Runs two `owned` functions with the same key names, while their key lists and hosts keep changing."""

import asyncio
from functools import partial

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from callboard.host import OwnedKey, owned
from callboard.host.runtime.owned.crashes import STABLE_MS
from callboard.testing import ActorTestCluster

FUNCTIONS = ("Feed", "Tenant")
NAMES = st.sampled_from("abc")
REFRESH_MS = 500
SETTLE_MS = 15_000
CLEANUP_MS = 2 * REFRESH_MS
"""Long enough for a key to be removed and listed again before its function has returned."""


class OwnedMachine(RuleBasedStateMachine):
    """After every change, exactly the listed keys run. Runs of one key never overlap, and tokens never decrease."""

    def __init__(self) -> None:
        super().__init__()
        self.listed = {function: {"a", "b"} for function in FUNCTIONS}
        self.failing = set[str]()
        self.runs: dict[tuple[str, str], OwnedKey] = {}
        """The latest run of each key."""
        self.violations: list[str] = []
        self.runner = asyncio.Runner()
        self.cluster = self.runner.run(self.start())

    async def start(self) -> ActorTestCluster:
        types = [owned(name, keys=partial(self.query, name), refresh_ms=REFRESH_MS)(self.serve) for name in FUNCTIONS]
        return await ActorTestCluster(types, hosts=2).__aenter__()

    async def query(self, function: str) -> list[str]:
        if function in self.failing:
            raise ConnectionError("the database is down")
        return sorted(self.listed[function])

    async def serve(self, key: OwnedKey) -> None:
        former = self.runs.get((key.actor_type, key.name))
        if former is not None and (former.held or former.fence > key.fence):
            self.violations.append(f"{key.actor_type}/{key.name} has tokens {former.fence} and then {key.fence}")
        self.runs[key.actor_type, key.name] = key
        await key.wait_until_leaving()
        await asyncio.sleep(CLEANUP_MS / 1000)

    def find_running(self) -> dict[tuple[str, str], OwnedKey]:
        return {name: key for name, key in self.runs.items() if key.held and not key.leaving}

    @rule(function=st.sampled_from(FUNCTIONS), lists=st.lists(st.none() | st.sets(NAMES), min_size=1, max_size=3))
    def change_keys(self, function: str, lists: list[set[str] | None]) -> None:
        """Let successive queries return these lists, or fail for None."""
        unaffected = self.find_running()
        for names in lists:
            if names is None:
                self.failing.add(function)
            else:
                self.listed[function] = names
                unaffected = {at: key for at, key in unaffected.items() if at[0] != function or at[1] in names}
            self.runner.run(self.cluster.advance(REFRESH_MS + 1))
            self.failing.clear()
        running = self.find_running()
        stopped = [at for at, key in unaffected.items() if running.get(at) is not key]
        assert not stopped, f"keys stopped although they stayed listed: {stopped}"

    @rule(host=st.integers(0, 1), how=st.sampled_from(["stop", "kill"]))
    def replace_host(self, host: int, how: str) -> None:
        if how == "kill":
            self.runner.run(self.cluster.advance(STABLE_MS))  # otherwise the crash would count against the keys
        self.runner.run(getattr(self.cluster, how)(sorted(self.cluster.hosts)[host]))
        self.runner.run(self.cluster.add_host())

    @rule(host=st.integers(0, 1), duration_ms=st.sampled_from([4_000, 6_000, 9_000]))
    def isolate_host(self, host: int, duration_ms: int) -> None:
        """Partition a host until its lease is low, has expired, or the host has been removed."""
        name = sorted(self.cluster.hosts)[host]
        self.runner.run(self.cluster.isolate(name))
        self.runner.run(self.cluster.advance(duration_ms))
        self.runner.run(self.cluster.rejoin(name))

    @invariant()
    def check_keys(self) -> None:
        listed = {(function, name) for function, names in self.listed.items() for name in names}
        for _ in range(SETTLE_MS // REFRESH_MS):
            if self.find_running().keys() != listed:
                self.runner.run(self.cluster.advance(REFRESH_MS))
        assert self.find_running().keys() == listed, (
            f"EventuallyServed: running {sorted(self.find_running())}, but listed {sorted(listed)}"
        )
        assert not self.violations, f"SingleActivation: {self.violations}"

    def teardown(self) -> None:
        with self.runner:
            self.runner.run(self.cluster.__aexit__(None, None, None))


OwnedMachine.TestCase.settings = settings(max_examples=settings().max_examples // 3, stateful_step_count=8)
