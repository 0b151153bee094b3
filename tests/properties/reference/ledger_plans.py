"""Generates the plans that `ledger.play` runs: concurrent calls with their steps, faults, moves and crashes."""

from collections.abc import Callable
from random import Random

from attrs import evolve, field, frozen

from callboard.host.stores.base import MESSAGES_PER_ACTOR_MAX

WAITS_MS = (10, 150, 600, 2500)
DELAYS: tuple[int | str, ...] = ("after a fault", "after a fault", "after a fault", 0, 5, 50, 150, 600)
FAULTS = ("response lost", "response lost", "request lost", "rejected", "late 1", "late 2", "late 3", "late 4")
FAULTS_MAX = {"completion": 2, "deletion": 2, "reminder": 2, "other": 2}
"""How many commits of each kind can fail. One list for all would rarely hit the rare kinds."""
OTHER_FAULTS = ("response lost", "request lost", "late 1", "late 3", *["none"] * 20)
REFERENCES = ("attribute", "container", "closure", "outside")
"""Where `on_activate` and the step "keep reference" can keep a reference to the state."""


@frozen
class Handler:
    """What a reminder's handler does.

    Attributes:
        steps: Come first.
        own: What it does to its own reminder: "nothing", "repeat" (it has a period) or "set again".
        wait_ms: How long it waits after that.
        end: "return", "delete" or "raise once". It makes its last change just before it returns or deletes.
    """

    steps: list[Step]
    own: str
    wait_ms: int
    end: str


@frozen
class Remind:
    name: str
    due_ms: int
    handler: Handler


@frozen
class Send:
    """A message to the actor itself. Unless its handler's `own` is "nothing", that sends a further message.

    Attributes:
        unlisted: Which ends of the message change no state: "sender", "receiver", both or neither.
    """

    handler: Handler
    unlisted: tuple[str, ...] = ()


@frozen
class Cycle:
    """A reentrant call. Unless it `is_awaited` right away, it runs beside the later steps. Its errors are ignored."""

    steps: list[Step]
    is_awaited: bool


Step = str | int | Remind | Send | Cycle
"""An action of `RawBookkeeper.apply`, a wait in milliseconds, a reminder to set, a message or a call."""


@frozen
class Call:
    """Steps, with the method of `RawBookkeeper` that runs them, and the time after which its caller gives up."""

    method: str
    steps: list[Step]
    patience_ms: int = 60_000


@frozen
class Plan:
    """One example.

    Attributes:
        kind: The actor's class: "raw", "typed", "batched" or "pipelined".
        faults: For each kind of commit, what happens to the first ones.
        events: Each a call, "move", "pause" or "crash", with the milliseconds since the previous event, "after a
            fault" or "after an empty read" of messages.
        seed: Determines the delay of each request to the store, and of each response.
        other_faults: What happens to the first accesses that are not commits.
        hooks: The steps of the first hooks, whether `on_activate` or `on_deactivate`. Without any, the class has none.
        messages_max: Replaces the limit on undelivered messages, so that a sender can be near it.
        reference: One of `REFERENCES`, for the step "write through reference". If empty, the actor keeps none.
    """

    kind: str
    latency_ms: int
    faults: dict[str, list[str]]
    events: list[tuple[int | str, Call | str]]
    is_healthy: bool = False
    """Nothing ends the activation: the plan has no faults, moves, crashes or deletions."""
    seed: int = 0
    other_faults: list[str] = field(factory=list)
    hooks: list[list[Step]] = field(factory=list)
    messages_max: int = MESSAGES_PER_ACTOR_MAX
    reference: str = ""


def draw_watched_plan(random: Random) -> Plan:
    """Let brief calls follow each other faster than their commits, while readers come and go and callers give up."""
    is_healthy = random.random() < 0.5
    # A commit that outlasts SAVE_GRACE_MS counts as a fault.
    latency_ms = random.choice([1, 4] if is_healthy else [1, 10, 40])
    kind = random.choice(["raw", "typed", "typed", "typed", "batched"])
    handler = Handler([], "nothing", 0, "return")
    steps: list[Step] = ["write", "write", "write through variable", "write through reference", "look", 10]
    steps += ["keep reference"] * (random.random() < 0.3)
    steps += ["cancel a", Remind("b", 100, handler), *(draw_send(random, handler, 0.6) for _ in range(2))]
    steps = random.sample(steps, random.choice([2, 4, len(steps)]))  # with few kinds, a commit often holds just one
    ends: list[list[Step]] = [
        [],
        [],
        [],
        ["raise"],
        [6 * latency_ms, "raise"],
        ["save, then wait"],
        ["try to save", "write"],
    ]

    def draw_script() -> list[Step]:
        return [*random.choices(steps, k=random.randint(1, 3)), *random.choice(ends)]

    waits: list[list[Step]] = [
        [],
        [],
        [2 * latency_ms],
        [6 * latency_ms],
        [30 * latency_ms],
    ]  # between a read and its result
    events: list[tuple[int | str, Call | str]] = [
        (0, Call("follow", script, 5000)) for script in random.choices(waits, k=random.randint(1, 3))
    ]
    events.append((200, Call("run", ["write"])))
    methods = ["run"] * 5 + ["interleave", "peek", "follow", "follow", "stream_alone", "start_task", "call_from_task"]
    methods += ["start_timer", *["stream"] * random.choice([0, 0, 3])]
    cycle_share = random.choice([0, 0.4])
    methods += ["run_in_batch"] * 10 * (kind == "batched")
    for name in random.choices(methods, k=random.randint(4, 14)):
        script = draw_script()
        if name == "run" and random.random() < cycle_share:
            script.insert(random.randrange(len(script)), Cycle(draw_script(), is_awaited=random.random() < 0.5))
        patience_ms = random.choice([3000, 3000, random.randint(1, 8 * latency_ms)])
        events.append((random.randint(0, 2 * latency_ms), Call(name, script, patience_ms)))
    faults = {each: [] if is_healthy else random.choices((*FAULTS, "none"), k=3) for each in FAULTS_MAX}
    if not is_healthy and random.random() < 0.6:  # the only fault that the activation and its subscriptions survive
        faults = {each: random.choices(["rejected", "none"], k=6) for each in FAULTS_MAX}
    if not is_healthy and random.random() < 0.2:
        events.insert(random.randrange(len(events)), (latency_ms, random.choice(["move", "pause", "crash"])))
    plan = Plan(kind, latency_ms, faults, events, is_healthy, random.getrandbits(32), reference=draw_reference(random))
    return plan if is_healthy else evolve(plan, messages_max=draw_messages_max(random))


def draw_reference(random: Random) -> str:
    return random.choice(REFERENCES) if random.random() < 0.5 else ""


def draw_plan_with_entries(random: Random) -> Plan:
    """Add reads and changes of entries to the calls of any other plan."""

    def convert(steps: list[Step]) -> list[Step]:
        steps = list(steps)
        for step in random.choices(["put", "put", "remove", "scan"], k=random.randint(1, 3)):
            steps.insert(random.randint(0, steps.index("delete") if "delete" in steps else len(steps)), step)
        return steps

    plan = random.choice([draw_plan, draw_plan_with_messages, draw_watched_plan])(random)
    plan, kind = convert_scripts(plan, convert), "typed" if plan.kind == "raw" else plan.kind
    return evolve(plan, events=[(0, Call("run", ["put"] * 3)), *plan.events], kind=kind)


def draw_pipelined_plan(random: Random) -> Plan:
    """Follow each call of another plan with brief ones, some of them idempotent, which begin during its commit."""
    plan = random.choice([draw_watched_plan, draw_watched_plan, draw_plan_with_entries])(random)
    steps: list[Step] = ["write", "write", "put", "look", 0, plan.latency_ms, 4 * plan.latency_ms]
    events: list[tuple[int | str, Call | str]] = []
    for delay, event in convert_scripts(plan, lambda old: [each for each in old if type(each) is not Cycle]).events:
        is_batched = isinstance(event, Call) and event.method == "run_in_batch"
        events.append((delay, evolve(event, method="run") if isinstance(event, Call) and is_batched else event))
        for _ in range(random.randint(0, 3)):
            script = random.choices(steps, k=random.randint(0, 2)) + ["raise"] * (random.random() < 0.25)
            patience_ms = random.choice([3000, 3000, 3000, random.randint(1, 8 * plan.latency_ms)])
            events.append((0, Call(random.choice(["run", "run_once"]), script, patience_ms)))
    return evolve(plan, kind="pipelined", events=events, hooks=[])


def convert_scripts(plan: Plan, convert: Callable[[list[Step]], list[Step]]) -> Plan:
    events = [
        (delay, evolve(event, steps=convert(event.steps)) if isinstance(event, Call) else event)
        for delay, event in plan.events
    ]
    return evolve(plan, events=events, hooks=list(map(convert, plan.hooks)))


def draw_plan_with_messages(random: Random) -> Plan:
    """Turn most reminders and some writes of a plan into messages."""

    share, unlisted_share = random.choice([(0.4, 0), (0.4, 0.4), (1, 0.8)])

    def convert(step: Step) -> Step:
        if step == "write" and random.random() < share:
            return draw_send(random, draw_remind(random).handler, unlisted_share)
        if isinstance(step, Remind):
            handler = evolve(step.handler, steps=list(map(convert, step.handler.steps)))
            return (
                draw_send(random, handler, unlisted_share) if random.random() < 0.75 else evolve(step, handler=handler)
            )
        return step

    plan = convert_scripts(draw_plan(random), lambda steps: list(map(convert, steps)))
    if random.random() < 0.3:  # only the last message shows a missed wakeup, because any later one repairs it
        send = Call("interleave", [Send(Handler([], "nothing", 0, "return"))])
        plan = evolve(plan, events=[*plan.events, (3000, send), ("after an empty read", send)])
    return evolve(plan, messages_max=draw_messages_max(random))


def draw_send(random: Random, handler: Handler, unlisted_share: float) -> Send:
    return Send(handler, tuple(end for end in ("sender", "receiver") if random.random() < unlisted_share))


def draw_messages_max(random: Random) -> int:
    return random.choice([1, 2, MESSAGES_PER_ACTOR_MAX, MESSAGES_PER_ACTOR_MAX])


def draw_plan(random: Random) -> Plan:
    """Most bugs need a reminder and a turn that outlasts a failed commit, so a plan begins with those."""
    events: list[tuple[int | str, Call | str]] = [
        (0, Call("interleave", [random.choice(WAITS_MS[2:])])) for _ in range(random.randint(0, 2))
    ]
    events.append((0, Call(random.choice(["run", "run", "interleave"]), [draw_remind(random), draw_step(random)])))
    latency_ms = random.choice([1, 10, 40])
    if random.random() < 0.3:
        events = draw_reminder_race(random, latency_ms)
    if random.random() < 0.5:  # the store treats the version of an actor without a state differently
        events[:0] = [(0, Call("run", ["write"]))] * 3
    later: list[Call | str] = [draw_call(random) for _ in range(random.randint(1, 4))]
    later += random.choice([[], [], [], [], ["move"], ["move"], ["pause"], ["crash"]])
    random.shuffle(later)
    events += [(random.choice(DELAYS), event) for event in later]
    faults = {kind: random.choices(FAULTS, k=random.randint(0, most)) for kind, most in FAULTS_MAX.items()}
    hook_steps: list[Step] = ["write", "write", "cancel a", "try to save", 10, draw_remind(random)]
    return Plan(
        kind="raw" if random.random() < 0.15 else "typed",
        latency_ms=latency_ms,
        faults=faults,
        events=events,
        seed=random.getrandbits(32),
        other_faults=random.choices(OTHER_FAULTS, k=random.choice([0, 0, 30])),
        hooks=[random.choices(hook_steps, k=random.randint(0, 2)) for _ in range(random.choice([0, 0, 4]))],
        reference=draw_reference(random),
    )


def draw_reminder_race(random: Random, latency_ms: int) -> list[tuple[int | str, Call | str]]:
    """Let a reminder activate its actor, which it reads outside a turn, while calls set or cancel that reminder."""
    events: list[tuple[int | str, Call | str]] = []
    for _ in range(5):
        first, second = (evolve(draw_remind(random), name="a", due_ms=due_ms) for due_ms in (1000, 0))
        again: list[Step] = random.choice([[second], [second], ["cancel a", second], ["cancel a"]])
        events.append((1000, Call("run", ["cancel a", first, "deactivate"])))
        events.append((1000 + random.randint(0, 12 * latency_ms), Call("interleave", again)))
    return events


def draw_call(random: Random) -> Call:
    steps = [random.choice([draw_step, draw_step, draw_remind])(random) for _ in range(random.randint(0, 2))]
    end: list[Step] = random.choice([[], [], [], [], ["deactivate"], ["raise"], ["delete"], ["delete", 150]])
    name = random.choice(
        ["run", "run", "run", "interleave", "reenter", "stream", "start_task", "call_from_task", "start_timer"]
    )
    if name == "reenter":
        return Call("run", [draw_step(random), Cycle(steps + end, is_awaited=random.random() < 0.5), draw_step(random)])
    return Call(name, steps + end)


def draw_step(random: Random) -> Step:
    steps: list[Step] = ["write", "write", "write through variable", "write through reference", "look", "try to save"]
    return random.choice([*steps, "cancel a", *WAITS_MS])


def draw_remind(random: Random) -> Remind:
    handler = Handler(
        steps=[draw_step(random) for _ in range(random.randint(0, 1))],
        own=random.choice(["nothing", "nothing", "repeat", "set again"]),
        wait_ms=random.choice([0, 0, 0, *WAITS_MS[:3]]),
        end=random.choice(["return", "return", "return", "delete", "raise once"]),
    )
    return Remind(random.choice("aabcdef"), random.choice([0, 100, 1000]), handler)
