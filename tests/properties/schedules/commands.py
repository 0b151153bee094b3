"""Random logs of all commands, which are valid, stale, repeated or beyond a limit, in several namespaces.

A second replica restarts from snapshots, and must agree with the first. state_rules.py judges each entry.
"""

from collections import Counter
from collections.abc import Sequence
from itertools import batched
from random import Random

from attrs import evolve

from callboard.core.state import commands, host_history, loans, membership, snapshot
from callboard.core.state.commands import Command, FenceSpan, OperatorRequest, Removal, Request, RequestId, SlotSpan
from callboard.core.state.feature_levels import KNOWN_FEATURE_LEVEL, SHARDS_LEVEL
from callboard.core.state.records import NAME_LENGTH_MAX, CommandResult, ReplicatedState, ResultCode
from callboard.core.state.shards import SHARD_TYPE
from callboard.core.state.sidecar_records import SidecarRecord
from callboard.core.state.slot_records import (
    WEIGHT_MAX,
    AutoDrain,
    Balance,
    Cause,
    HostFault,
    HostMark,
    HostNamespace,
    HostRecord,
    MoveCause,
    SlotSwap,
    StoreOwnership,
)
from callboard.core.state.store_owners import FAILOVER
from callboard.core.state.versions import COUNTER_BITS, Policy
from harness.checkers.violation import PropertyViolation
from tests.properties.limits import draw_around
from tests.properties.schedules.state_rules import StateRules, strip_bookkeeping
from tests.support.models import agree, require

WALK_STEPS = 120
NAMESPACES = ("shop", "bank", "mail")
NAMES, KINDS = "abcde", "ABCD"
TOO_OLD = {ResultCode.STALE_REQUEST, ResultCode.EXPIRED_SESSION}


def walk_commands(seed: int) -> Counter[str]:
    """Run one walk, and count the results."""
    walk = CommandWalk(Random(seed))
    for _ in range(WALK_STEPS):
        walk.take_step()
    walk.compare_replicas()
    return walk.counts


class CommandWalk:
    """Most commands are for the first namespace, so that it gets a long history."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.state = self.twin = ReplicatedState()
        self.rules = StateRules()
        self.counts = Counter[str]()
        self.now_s = 1000
        self.sent: list[tuple[Request, CommandResult]] = []
        """The requests that may be repeated, each with its first result."""
        self.oddity = random.choice([0, 0.01, 0.05])
        """The chance of each value to be stale or near a limit."""
        self.stores = random.choice([[""], ["db"], ["db"] * 5 + ["db2", "db3", "memory-1", ""]])
        self.kinds = random.choice([[KINDS[:2]], ["A", "AB", "AB"], ["A", "B", "C", "D", "AB", "ABC"]])
        rare = [self.mark, self.drain, self.swap, self.configure, self.take_store, self.record_progress]
        rare += [self.recreate, self.report_sidecars, self.raise_fences, self.repeat, self.repeat, self.change_cluster]
        self.steps = [self.join] * 4 + [self.remove, self.confirm, self.remove_tombstones] * 2 + [self.pass_time]
        self.steps += random.sample(rare, random.randint(3, 8))
        self.start_group(random.choice([1, 2, *[KNOWN_FEATURE_LEVEL] * 4]))

    # -- the log

    def start_group(self, level: int) -> None:
        self.submit(commands.StartEpoch("r1", "first"))
        self.submit(commands.RaiseFeatureLevel(1, level))

    def apply(self, request: Request) -> CommandResult:
        request = commands.decode_request(commands.encode_request(request))
        index = self.state.applied_index + 1
        if self.random.random() < 0.1:
            self.twin = snapshot.decode_state(snapshot.encode_state(self.twin))
            self.compare_replicas()
        self.state, result = membership.apply(self.state, index, request)
        self.twin, twins = membership.apply(self.twin, index, request)
        if twins != result:
            raise PropertyViolation("ReplicaAgreement", f"{request} has the results {result} and {twins}")
        return result

    def compare_replicas(self) -> None:
        is_equal = self.twin == self.state and snapshot.digest(self.twin) == snapshot.digest(self.state)
        require("ReplicaAgreement", is_equal, "a replica that restarted from a snapshot has another state")

    def submit(self, command: Command) -> CommandResult:
        """Commit a command, often in a session or for an operator."""
        request, before, number = Request(command), self.state, self.state.applied_index + 1
        if before.sessions and self.random.random() < 0.6:
            request = Request(command, RequestId(self.random.choice(list(before.sessions)), number, 0))
        elif self.random.random() < 0.3:
            request = Request(command, operator=OperatorRequest(f"{before.epoch}.{number}", bytes(16)))
        result = self.apply(request)
        try:
            self.rules.check(before, command, result, self.state)
        except PropertyViolation as violation:
            violation.add_note(f"The last command: {command}")
            raise
        if request != Request(command):
            self.sent.append((request, result))
        self.counts[result.code.value] += 1
        return result

    def take_step(self) -> None:
        name = self.random.choice([NAMESPACES[0]] * 6 + [*NAMESPACES])
        if name in self.state.namespaces:
            self.random.choice([self.report_sidecars, self.report_sidecars, self.recreate])(name)
        elif name not in self.state.host_namespaces:
            self.create(name)
        else:
            self.random.choice(self.steps)(name)

    # -- values

    def is_odd(self) -> bool:
        return self.random.random() < self.oddity

    def pick_some[Item](self, items: Sequence[Item]) -> list[Item]:
        return self.random.sample(items, min(len(items), self.random.choice([1, 1, 2, 5])))

    def draw_text(self, usual: str) -> str:
        return "x" * draw_around(self.random, NAME_LENGTH_MAX) if self.is_odd() else usual

    def draw_weight(self) -> int:
        return draw_around(self.random, WEIGHT_MAX) if self.is_odd() else self.random.choice([100, 100, 100, 30, 300])

    def draw_host(self, name: str, namespace: HostNamespace) -> HostRecord:
        random = self.random
        host = HostRecord(
            self.draw_text(name),
            self.draw_text(f"{name}:1"),
            tuple(map(self.draw_text, random.choice(self.kinds))),
            random.choice(["p1", "p1", "p2"]),
            labels=tuple((key, "1") for key in "xy"[: random.choice([0, 0, 0, 0, 1, 2])]),
            weight=self.draw_weight(),
            leaving=random.random() < 0.1,
        )
        if bool(namespace.shards) != self.is_odd():
            return evolve(host, actor_types=(SHARD_TYPE,), shards=namespace.shards + self.is_odd())
        store_id = random.choice(self.stores)
        return evolve(host, store_id=store_id, store_floor=self.draw_ownership(namespace, store_id))

    def draw_ownership(self, namespace: HostNamespace, store_id: str) -> StoreOwnership | None:
        """Return what a host reads from its store: mostly the latest claim."""
        found = next((each.floor for each in namespace.stores if each.store_id == store_id), StoreOwnership())
        failed_over = evolve(found, owner=f"{found.owner}{FAILOVER}{self.state.applied_index}")
        foreign = StoreOwnership("other/r1/1.1", self.random.randint(1, 9) << COUNTER_BITS, 20_000)
        return self.random.choice([*[found] * 20, failed_over, foreign, StoreOwnership()]) if store_id else None

    def draw_spans(self, namespace: HostNamespace) -> list[FenceSpan]:
        """Return spans of some types, which name the present version and token of their first slot."""
        spans = []
        for kind in self.pick_some(list(namespace.tables)):
            waiting = list(namespace.grants[kind].pending) if namespace.grants else []
            for first in self.pick_some(waiting or range(namespace.slots)):
                count = self.random.choice([1, namespace.slots - first]) + self.is_odd()
                fence = namespace.grants[kind].fences[first] if namespace.grants else 0
                since = namespace.tables[kind].since[first] - self.is_odd()
                spans.append(FenceSpan(self.draw_text(kind), first, count, since, fence - self.is_odd()))
        return spans

    # -- steps, each for one namespace

    def create(self, name: str) -> None:
        random = self.random
        if random.random() < (0.05 if name == NAMESPACES[0] else 0.4):
            self.submit(commands.CreateNamespace(name))
            return
        shards = random.choice([0, 0, 0, 0, 1, 3, 12]) if self.state.feature_level >= SHARDS_LEVEL else 0
        policy = random.choice([Policy.EXCLUSIVE] * 4 + [Policy.EVENTUAL])
        earlier_ms = random.choice([0, 9000]) if shards else 0
        self.submit(commands.CreateHostNamespace(name, policy, 4, shards=shards, earlier_lease_ms=earlier_ms))

    def batch(self, name: str, **changes: object) -> None:
        epoch, keeps_store = self.state.epoch - self.is_odd(), self.random.random() < 0.5
        fields = {"reason": self.draw_text(""), "at_s": self.now_s, "keeps_store": keeps_store}
        self.submit(commands.CommitHostBatch(epoch, name, **fields, **changes))

    def list_removals(self, name: str, hosts: Sequence[str]) -> tuple[Removal, ...]:
        members = (self.state.host_namespaces[name].members[each] for each in hosts)
        causes = list(Cause)
        return tuple(
            Removal(each.name, each.incarnation - self.is_odd(), self.random.choice(causes)) for each in members
        )

    def join(self, name: str) -> None:
        namespace = self.state.host_namespaces[name]
        leaving = self.pick_some(list(namespace.members)) if self.random.random() < 0.2 else []
        upserts = tuple(self.draw_host(each, namespace) for each in self.pick_some(NAMES))
        self.batch(name, upserts=upserts, removals=self.list_removals(name, leaving))

    def remove(self, name: str) -> None:
        hosts = self.pick_some(list(self.state.host_namespaces[name].members))
        self.batch(name, removals=self.list_removals(name, hosts))

    def mark(self, name: str) -> None:
        changes = [{}, {}, {"draining": True}, {"cordoned": True}, {"weight": self.draw_weight()}]
        marks = (HostMark(self.draw_text(each), **self.random.choice(changes)) for each in self.pick_some(NAMES))
        self.batch(name, marks=tuple(marks))

    def drain(self, name: str) -> None:
        choice = self.random.choice
        drains = (AutoDrain(each, choice(list(HostFault)), choice([0, 1, 2])) for each in self.pick_some(NAMES))
        self.batch(name, drains=tuple(drains))

    def confirm(self, name: str) -> None:
        spans = self.draw_spans(self.state.host_namespaces[name])
        cleared = tuple(SlotSpan(each.actor_type, each.first, each.count, each.since) for each in spans)
        self.submit(commands.ConfirmClear(name, cleared))

    def raise_fences(self, name: str) -> None:
        self.submit(commands.RaiseFences(name, tuple(self.draw_spans(self.state.host_namespaces[name]))))

    def remove_tombstones(self, name: str) -> None:
        known = [*self.state.host_namespaces[name].tombstones, self.state.next_incarnation - 1]
        self.submit(commands.RemoveTombstones(name, tuple(self.pick_some(known))))

    def swap(self, name: str) -> None:
        random, namespace, swaps = self.random, self.state.host_namespaces[name], []
        for kind in self.pick_some([*namespace.tables] * 2):
            slot, other = (random.randrange(namespace.slots + self.is_odd()) for _ in range(2))
            swap = SlotSwap(self.draw_text(kind), slot, other, MoveCause.OPERATOR, self.draw_text(""))
            swaps.append(evolve(swap, other=slot, taker=random.choice(NAMES)) if random.random() < 0.3 else swap)
        self.submit(commands.SwapSlots(name, namespace.version.wire - self.is_odd(), tuple(swaps), self.now_s))

    def configure(self, name: str) -> None:
        lease_ms = draw_around(self.random, self.state.host_namespaces[name].settings.lease_ms)
        self.submit(commands.ConfigureNamespace(name, lease_ms, self.random.choice([None, *Balance])))

    def take_store(self, name: str) -> None:
        self.submit(commands.TakeStore(name, self.now_s))

    def record_progress(self, name: str) -> None:
        claims = [each.floor.owner for each in self.state.host_namespaces[name].stores]
        self.submit(commands.RecordStoreProgress(name, self.random.choice([*claims, ""]), self.random.randrange(9)))

    def report_sidecars(self, name: str) -> None:
        members = self.state.namespaces[name].members if name in self.state.namespaces else {}
        upserts = tuple(
            SidecarRecord(self.draw_text(each), self.draw_text("app"), tuple(self.random.choice(self.kinds)))
            for each in self.pick_some(NAMES)[self.random.randrange(3) :]
        )
        removals = (Removal(each, members[each].incarnation - self.is_odd()) for each in self.pick_some(list(members)))
        self.submit(commands.CommitBatch(self.state.epoch - self.is_odd(), name, upserts, tuple(removals)))

    def recreate(self, name: str) -> None:
        """Delete a namespace, perhaps without the steps that it takes. A later step creates it again."""
        if name in self.state.host_namespaces and self.random.random() < 0.7:
            self.batch(name, removals=self.list_removals(name, list(self.state.host_namespaces[name].members)))
            if self.random.random() < 0.8:
                self.submit(commands.RemoveTombstones(name, tuple(self.state.host_namespaces[name].tombstones)))
        self.submit(commands.DeleteNamespace(name))

    def pass_time(self, _name: str) -> None:
        self.now_s += draw_around(self.random, self.random.choice([1, loans.RETURN_S, host_history.KEPT_S]))

    def repeat(self, _name: str) -> None:
        """Retry a request. Only an operator's may apply again, if it has failed or too many have followed it."""
        if not self.state.sessions or self.random.random() < 0.3:
            self.apply(Request(commands.OpenSession()))
        if not self.sent:
            return
        place = self.random.randrange(max(0, len(self.sent) - self.random.choice([3, 1000])), len(self.sent))
        (request, first), before = self.sent[place], self.state
        later = sum(bool(each.operator and result.succeeded) for each, result in self.sent[place + 1 :])
        if request.operator and not (first.succeeded and later < membership.OPERATOR_RESULTS_MAX):
            return
        result = self.apply(request)
        require("ApplyOnce", strip_bookkeeping(before) == strip_bookkeeping(self.state), "a retry changes the state")
        if request.operator or result.code not in TOO_OLD:
            agree("ApplyOnce", "result of a retry", result, first)

    def change_cluster(self, _name: str) -> None:
        state = self.state
        changes = [
            commands.StartEpoch("r1", str(state.applied_index)),
            commands.RaiseFeatureLevel(state.epoch, min(KNOWN_FEATURE_LEVEL, state.feature_level + 1)),
            commands.RaiseGeneration(max(1, state.generation + self.random.randrange(2))),
        ]
        if self.random.random() < 0.25:
            self.move_cluster()
        else:
            self.submit(self.random.choice(changes))

    def move_cluster(self) -> None:
        """Transfer the state to a new group, in parts. An attempt that loses or repeats a part starts over."""
        group = f"group {self.state.epoch}"
        self.submit(commands.EndGroup(group, ("r:1",)))
        self.submit(commands.EndGroup(self.random.choice([group, "another"]), ("r:1",)))
        self.random.choice([self.join, self.remove, self.confirm])(next(iter(self.state.host_namespaces)))
        final, self.sent = self.state, []
        content, source = snapshot.encode_state(final), snapshot.digest(final)
        contents = [bytes(each) for each in batched(content, len(content) // self.random.randint(1, 4), strict=False)]
        parts = [commands.TakeState(source, number, len(contents), each) for number, each in enumerate(contents)]
        self.state = self.twin = ReplicatedState()
        self.apply(Request(commands.StartEpoch("r2", group)))
        self.apply(Request(commands.RaiseFeatureLevel(1, final.feature_level)))
        for command in (commands.AwaitState(group), commands.CreateNamespace("early"), *self.pick_some(parts), *parts):
            self.apply(Request(command))
        for field in ("namespaces", "host_namespaces", "deleted", "deleted_floor", "next_incarnation", "cluster_id"):
            is_kept = getattr(self.state, field) == getattr(final, field)
            require("DurableMembership", is_kept, f"a move of the cluster changes its {field}")
        require("LinearizableMembership", self.state.epoch > final.epoch, "a move of the cluster reuses an epoch")
