"""Drives the balancer against the replicated state."""

from collections import Counter
from collections.abc import Mapping

from attrs import evolve

from callboard.core.hosts.balancer import Report, SlotLoads, plan_swaps
from callboard.core.state.commands import CommitHostBatch, ConfirmClear, CreateHostNamespace, SlotSpan, SwapSlots
from callboard.core.state.records import ResultCode
from callboard.core.state.slot_records import Balance, HostNamespace, HostRecord, SlotSwap
from callboard.core.state.versions import Policy
from spec.model.balancing import BalancingEnds, SwapsKeepShares
from tests.support.log_driver import Log

Loads = Mapping[str, Mapping[int, int]]
"""The load in each slot, by actor type. Types that begin with K or S have keys, and the others CPU time."""
KINDS = ("A", "B", "K", "K2", "S1", "S2", "S3", "S4")


class Fleet(Log):
    """Hosts h1, h2, ... with incarnations 1, 2, ... Hosts of equal weight get slots round-robin."""

    def __init__(
        self,
        *weights: int,
        slot_bits: int = 5,
        kinds: Mapping[int, tuple[str, ...]] | None = None,
        policy: Policy = Policy.EXCLUSIVE,
    ) -> None:
        hosts = tuple(
            HostRecord(f"h{number}", "a:1", (kinds or {}).get(number, KINDS), "p", weight=weight)
            for number, weight in enumerate(weights, 1)
        )
        super().__init__(CreateHostNamespace("n", policy, slot_bits), CommitHostBatch(1, "n", hosts))

    @property
    def namespace(self) -> HostNamespace:
        return self.state.host_namespaces["n"]

    def report(self, loads: Loads) -> dict[int, Report]:
        reports = {}
        for host in (member.incarnation for member in self.namespace.members.values()):
            keys, cpu = dict[str, SlotLoads](), dict[str, SlotLoads]()
            for kind, by_slot in loads.items():
                owners = self.namespace.tables[kind].owners
                own = {slot: by_slot.get(slot, 0) for slot, owner in enumerate(owners) if owner == host}
                if total := sum(own.values()):
                    (keys if kind[0] in "KS" else cpu)[kind] = SlotLoads(total, own, sum(by_slot.values()))
            reports[host] = Report(self.namespace.version.wire, keys, cpu, sum(each.total for each in cpu.values()))
        return reports

    def plan(self, loads: Loads, balance: Balance = Balance.CPU) -> list[SlotSwap]:
        return plan_swaps(evolve(self.namespace, balance=balance), self.report(loads))

    def swap(self, *swaps: SlotSwap) -> SwapSlots:
        return SwapSlots("n", self.namespace.version.wire, swaps)

    def finish_handoffs(self) -> None:
        for kind, grants in self.namespace.grants.items():
            since = self.namespace.tables[kind].since
            self.add(ConfirmClear("n", tuple(SlotSpan(kind, slot, 1, since[slot]) for slot in grants.pending)))

    def balance(self, loads: Loads) -> None:
        """Make swaps until there are no more, and check each round."""
        namespace = self.namespace
        receivers = [each.incarnation for each in namespace.members.values() if each.name not in namespace.marks]
        tables = [{kind: table.owners for kind, table in namespace.tables.items()}]
        while swaps := self.plan(loads):
            result = self.add(self.swap(*swaps))
            assert result.code is ResultCode.OK, f"{swaps} were rejected: {result}"
            self.finish_handoffs()
            tables.append({kind: table.owners for kind, table in self.namespace.tables.items()})
            assert all(SwapsKeepShares(tables[-2][kind], tables[-1][kind], receivers) for kind in tables[0]), (
                f"SwapsKeepShares: {swaps} changed a host's share"
            )
            assert BalancingEnds(tables), (
                f"BalancingEnds: {swaps} led back to the tables of round {tables.index(tables[-1])}"
            )

    def sum(self, loads: Loads) -> Counter[int]:
        totals = Counter[int]()
        for kind, by_slot in loads.items():
            for slot, load in by_slot.items():
                totals[self.namespace.tables[kind].owners[slot]] += load
        return totals
