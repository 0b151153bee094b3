"""Compares failure detection, which looks only at the ends of ordered dicts, with a check of every host."""

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from callboard.core.hosts import liveness
from callboard.core.hosts.known_hosts import KnownHost
from callboard.core.hosts.liveness import Liveness
from callboard.core.state.commands import RemoveTombstones
from callboard.core.state.slot_records import HandoffSettings
from tests.support.log_driver import LogDriver, python_host

NAMES = st.sampled_from("abcd")
TIMEOUT_MS = HandoffSettings().failure_timeout_ms


class LivenessMachine(RuleBasedStateMachine):
    """The same hosts are silent or lagging, and the leader's next tick is at the earliest of their deadlines."""

    def __init__(self) -> None:
        super().__init__()
        self.log = LogDriver()
        self.liveness = Liveness(self.log.namespace, 0)
        self.now_ms = self.blackout_ended_ms = 0
        self.awaited: dict[KnownHost, tuple[int, int]] = {}
        """The version that each lagging host must install next, and since when."""
        for name in "abc":
            self.join_or_leave(name)

    @property
    def members(self) -> list[KnownHost]:
        return [self.liveness.hosts[each.incarnation] for each in self.log.namespace.members.values()]

    @rule(name=NAMES)
    def join_or_leave(self, name: str) -> None:
        if name in self.log.namespace.members:
            self.log.batch(removed=name)
        else:
            self.log.batch(python_host(name=name, address=f"{name}:1"))
        self.liveness.follow(self.log.namespace, self.now_ms)

    @rule()
    def remove_tombstones(self) -> None:
        self.log.add(RemoveTombstones("shop", tuple(self.log.namespace.tombstones)))
        self.liveness.follow(self.log.namespace, self.now_ms)

    @rule()
    def change_leader(self) -> None:
        self.liveness, self.blackout_ended_ms = Liveness(self.log.namespace, self.now_ms), 0
        self.liveness.follow(self.log.namespace, self.now_ms)

    @rule(names=st.sets(NAMES, min_size=1))
    def send_table(self, names: set[str]) -> None:
        for host in self.members:
            if host.name in names:
                host.sent_version += 1
                self.awaited.setdefault(host, (host.sent_version, self.now_ms))
                self.liveness.note_tables_sent(host, self.now_ms)

    @rule(names=st.sets(NAMES, min_size=1), installed=st.integers(0, 2))
    def renew(self, names: set[str], installed: int) -> None:
        for host in self.members:
            if host.name in names:
                if self.is_blackout():
                    self.blackout_ended_ms = self.now_ms
                host.version = min(host.version + installed, host.sent_version)
                self.liveness.note_heard(host, self.now_ms)
                self.liveness.note_installed(host, self.now_ms)
                if host.version == host.sent_version:
                    self.awaited.pop(host, None)
                elif host.version >= self.awaited[host][0]:
                    self.awaited[host] = host.sent_version, self.now_ms

    @rule(quarters=st.sampled_from([1, 1, 2, 3, 4 * liveness.BLACKOUT_TIMEOUTS - 1]))
    def pass_time(self, quarters: int) -> None:
        self.now_ms += quarters * TIMEOUT_MS // 4

    def is_blackout(self) -> bool:
        are_quiet = all(self.now_ms - host.heard_ms >= TIMEOUT_MS // 2 for host in self.members)
        return are_quiet and len(self.members) >= liveness.BLACKOUT_MEMBERS_MIN

    def compute_deadline_ms(self, from_ms: int) -> int:
        due_ms = max(from_ms, self.blackout_ended_ms) + TIMEOUT_MS
        latest_ms = from_ms + liveness.BLACKOUT_TIMEOUTS * TIMEOUT_MS
        return latest_ms if due_ms <= self.now_ms and self.is_blackout() else min(due_ms, latest_ms)

    @invariant()
    def compare(self) -> None:
        now_ms, members = self.now_ms, self.members
        silent = {host.incarnation: self.compute_deadline_ms(host.heard_ms) for host in members}
        lagging = {
            host.incarnation: self.compute_deadline_ms(from_ms)
            for host, (_, from_ms) in self.awaited.items()
            if host in members
        }
        assert self.liveness.hosts.keys() == silent.keys() | self.log.namespace.tombstones.keys()
        for find, deadlines in ((self.liveness.find_silent, silent), (self.liveness.find_lagging, lagging)):
            expected = {host for host, due_ms in deadlines.items() if due_ms <= now_ms}
            assert set(find(now_ms)) == expected, "other hosts are silent or lagging"
        if not self.is_blackout():  # which postpones the earlier deadlines when they arrive
            earliest = [min(each.values()) for each in (silent, lagging) if each]
            assert self.liveness.timeouts_ms(now_ms) == earliest, "the next check for silent hosts is at another time"
