"""Compares concurrent operations on the SQL stores, which batch them, with sequential ones on the memory store.

Actors differ in only their namespace, type or id, and namespaces are in different generations. A statement that
omits part of a key, or reuses a value from another request of its batch, therefore gives a different result.
"""

import asyncio
from collections.abc import Awaitable, Callable
from copy import deepcopy
from functools import partial
from itertools import count, permutations, product
from operator import methodcaller
from typing import NamedTuple

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from callboard.core.state.versions import COUNTER_BITS
from callboard.host import ActorKey, Commit, MemoryStore, StateStore, StoreError, StoreOwnership
from callboard.host.stores.base import ActorQuery, Reminder, ReminderChange
from callboard.host.stores.scan import list_actor_reminders

Access = Callable[[StateStore], Awaitable[object]]
ACTORS = ("shop/Cart/a", "blog/Cart/a", "shop/User/a", "shop/Cart/b")
TOKENS = (1, 2, 3)
NUMBERS = count(1)


class Operation(NamedTuple):
    kind: str
    actor: str
    reminder: str
    token: int
    size: int
    flaw: str | None


OPERATIONS = st.builds(
    Operation,
    kind=st.sampled_from(
        ["write", "load", "remind", "cancel", "delete", "save_reminder", "load_reminder", "delete_reminder"]
    ),
    actor=st.sampled_from(ACTORS),
    reminder=st.sampled_from("xy"),
    token=st.sampled_from(TOKENS),
    size=st.sampled_from([1, 9, 10_000]),  # PostgreSQL concatenates a batch's states, and defers large results
    flaw=st.none() | st.sampled_from(["older generation", "newer generation", "no token", "version", "reminder token"]),
)


async def attempt(access: Awaitable[object]) -> object:
    try:
        return await access
    except StoreError as error:
        return type(error)


class BatchMachine(RuleBasedStateMachine):
    """Each actor's results and final contents match some order of its own operations."""

    def __init__(self, runner: asyncio.Runner, store: StateStore) -> None:
        super().__init__()
        self.runner, self.store = runner, store
        self.prefix = str(next(NUMBERS))  # examples share the database
        self.keys = {actor: ActorKey(*(self.prefix + actor).split("/")) for actor in ACTORS}
        self.models = {key: MemoryStore() for key in self.keys.values()}
        """One store per actor, so that the model cannot confuse them."""
        self.generations: dict[str, int] = {}
        for namespace in ("shop", "blog", "blog"):
            self.take_over(namespace)

    @rule(namespace=st.sampled_from(["shop", "blog"]))
    def take_over(self, namespace: str) -> None:
        namespace = self.prefix + namespace
        former = self.generations.get(namespace, 0)
        self.generations[namespace] = former + 1
        ownership = StoreOwnership(str(former + 1), (former + 1) << COUNTER_BITS, 1)
        for store in (self.store, *self.models.values()):
            assert self.runner.run(store.set_ownership(namespace, ownership, replaces=str(former or "")))

    @rule(batches=st.lists(st.lists(OPERATIONS, min_size=1, max_size=5), min_size=1, max_size=3))
    def run_batches(self, batches: list[list[Operation]]) -> None:
        for batch in batches:
            self.runner.run(self.run_batch(batch))

    @rule(batch=st.lists(OPERATIONS, min_size=2, max_size=5))
    def write_states(self, batch: list[Operation]) -> None:
        """PostgreSQL runs such a batch as one UPDATE, for the rows that have the writers' tokens."""
        for kind in ("load", "write"):
            self.runner.run(self.run_batch([each._replace(kind=kind) for each in batch]))

    @rule()
    def resume_former_owners(self) -> None:
        self.runner.run(self.write_with_stale_tokens())

    async def write_with_stale_tokens(self) -> None:
        """Try each stale token with the right version and outside a batch, so that PostgreSQL tries an UPDATE."""
        for actor, token, flaw in product(ACTORS, TOKENS, [None, "older generation", "no token"]):
            write = await self.prepare(Operation("write", actor, "x", token, 1, flaw))
            expected = await attempt(write(deepcopy(self.models[self.keys[actor]])))
            if not isinstance(expected, int):
                assert await attempt(write(self.store)) == expected, f"FenceMonotonic: {actor} accepts a stale token"

    async def run_batch(self, batch: list[Operation]) -> None:
        accesses = [await self.prepare(each) for each in batch]
        results = await asyncio.gather(*(attempt(access(self.store)) for access in accesses))
        contents = await asyncio.gather(*(self.inspect(self.store, key) for key in self.keys.values()))
        for (actor, key), content in zip(self.keys.items(), contents, strict=True):
            own = {number: results[number] for number, each in enumerate(batch) if each.actor == actor}
            for order in permutations(own):
                model = deepcopy(self.models[key])
                outcomes = {number: await attempt(accesses[number](model)) for number in order}
                if (expected := (outcomes, await self.inspect(model, key))) == (own, content):
                    self.models[key] = model
                    break
            else:
                raise AssertionError(
                    f"no order explains {actor}: found {own, content}, expected for example {expected}"
                )

    async def prepare(self, operation: Operation) -> Access:
        key, name, flaw, unique = self.keys[operation.actor], operation.reminder, operation.flaw, next(NUMBERS)
        generation = self.generations[key.namespace] + (flaw == "newer generation") - (flaw == "older generation")
        fence = 0 if flaw == "no token" else generation << COUNTER_BITS | operation.token
        version = (await self.models[key].load(key, 0)).version + (flaw == "version")
        tokens = {each.name: each.token for each in await list_actor_reminders(self.models[key], key)}
        token = "replaced" if flaw == "reminder token" else tokens.get(name)
        value = (b"%d" % unique).ljust(operation.size)
        x, y = (Reminder(key, each, unique, None, value, f"{each}{unique}") for each in "xy")
        reminder, other = (x, y) if name == "x" else (y, x)
        both = ReminderChange(name, reminder, token), ReminderChange(other.name, other)
        commit = partial(Commit, key, expected_version=version, fence=fence)
        return {
            "write": methodcaller("commit", commit(value)),
            "load": methodcaller("load", key, fence),
            "remind": methodcaller("commit", commit(value, reminders=both)),
            "cancel": methodcaller("commit", commit(reminders=(ReminderChange(name, None, token),))),
            "delete": methodcaller("commit", commit(delete=True)),
            "save_reminder": methodcaller("save_reminder", reminder, fence=fence, replaces=token),
            "load_reminder": methodcaller("load_reminder", key, name, fence=fence),
            "delete_reminder": methodcaller("delete_reminder", key, name, fence=fence, token=token),
        }[operation.kind]

    async def inspect(self, store: StateStore, key: ActorKey) -> object:
        """Return everything stored for an actor. A commit with a wrong version shows whether its token is stale."""
        fences = (self.generations[key.namespace] << COUNTER_BITS | token for token in TOKENS)
        probes = (attempt(store.commit(Commit(key, expected_version=1 << 40, fence=fence))) for fence in fences)
        reminders = (store.load_reminder(key, name, fence=0) for name in "xy")
        found = await asyncio.gather(store.load(key, 0), list_actor_reminders(store, key), *reminders, *probes)
        return found, key.actor_id in await store.list_actors(ActorQuery(key.namespace, key.actor_type))


BatchMachine.TestCase.settings = settings(stateful_step_count=8)
