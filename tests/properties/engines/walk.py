"""The part of the engines' walks that does not depend on the engine: clients, process faults and recovery."""

import asyncio
from functools import partial

from callboard.consensus.interface import ApplyResult, EngineLimits, EngineStartError, ReadFailed
from callboard.testing.virtual_time import call_outside
from tests.properties.engines.history import LINEARIZABLE, CheckedMachine, History
from tests.properties.limits import draw_around
from tests.properties.schedules.waits import draw_duration_ms
from tests.support.consensus.conformance import capture_outcome
from tests.support.consensus.processes import Walk

RECOVERY_S = 30
COMMAND_BYTES_MAX = 4096
LONGEST_WAIT_MS = 3000


def draw_engine_limits(random):
    """Return limits that the clients' bursts exceed in some walks."""
    return EngineLimits(pending_proposals=random.choice([2, 8, 64, 64]), command_bytes=COMMAND_BYTES_MAX)


class LogWalk(Walk):
    """Proposes and reads during random faults. Subclasses add their engine's faults and rules.

    Faults last for about one of `waits_ms`, the engine's timeouts and pauses.
    """

    def __init__(self, cluster, random, waits_ms, **sizes):
        super().__init__(cluster, random)
        self._waits_ms = waits_ms
        cluster.start_replica = self.start_replica
        self.report = cluster.report_violation
        self.history = History(self.report, **sizes)
        cluster.make_state_machine = partial(CheckedMachine, self.history)
        self.disturbances += [self._restart, self._stop, self._change_eligibility, self._freeze_leader]
        self.quiet_until_s = 0
        """Clients send nothing before this time."""
        self._heals = 0
        self._requests = {}
        """The process of each unfinished request."""
        self._ready = set()
        """The processes whose engine has started, and was not told to stop."""

    # -- for subclasses ------------------------------------------------------------------------------------------------

    def is_cut_off(self, name):
        """Return whether a replica cannot reach a quorum until the next `heal`."""
        raise NotImplementedError

    def check_failure(self, name, error):
        """Report an engine's failure or refusal to start, unless a fault explains it."""
        self.report("EngineFailed", f"{name}: {error}")

    def on_leadership(self, name, leadership):
        """Check a replica's new view of the leadership."""

    async def read(self, name, engine, timeout_ms):
        """Run a read barrier."""
        return await engine.read_barrier(timeout_ms=timeout_ms)

    # -- the rules -----------------------------------------------------------------------------------------------------

    async def _propose(self, name, engine, timeout_ms):
        size_bytes = draw_around(self.random, COMMAND_BYTES_MAX) if self.random.random() < 0.01 else None
        command = self.history.make_command(size_bytes)
        outcome = await capture_outcome(engine.propose(command, timeout_ms=timeout_ms))
        self.history.check_outcome(name, command, outcome)
        if self.random.random() < 0.2:  # the other replicas are most likely to be behind now
            call_outside(self._send, self.pick_replica(), self._read)
        return isinstance(outcome, ApplyResult)

    async def _read(self, name, engine, timeout_ms):
        state_machine, length = self.cluster.state_machines[name], len(self.history.log)
        try:
            self.history.check_read(state_machine, length, await self.read(name, engine, timeout_ms))
        except ReadFailed:
            return False
        return True

    async def _request(self, name, engine, operation, timeout_ms):
        was_cut_off, heals = self.is_cut_off(name), self._heals
        try:
            succeeded = await operation(name, engine, timeout_ms)
        except Exception as error:  # noqa: BLE001 - the contract allows no other error
            self.check_failure(name, error)
            return False
        if succeeded and was_cut_off and heals == self._heals:
            self.report(LINEARIZABLE, f"{name} confirms a request although it cannot reach a quorum")
        return succeeded

    # -- clients -------------------------------------------------------------------------------------------------------

    def _send(self, name, operation, timeout_ms=None):
        process = self.cluster.replicas[name]
        if not self.is_ready(name):
            return None
        timeout_ms = timeout_ms or self.random.choice([3, 100, 3000, 3000, 10_000, 10_000])
        task = process.start(self._request(name, self.cluster.engines[name], operation, timeout_ms))
        self._requests[task] = process
        task.add_done_callback(self._requests.pop)
        return task

    async def _run_clients(self):
        """Alternate between mixes of requests: a steady stream of writes would repair or hide many mistakes."""
        random, loop = self.random, self.cluster.loop
        while True:
            pause_s, writes = random.choice([0.02, 0.05, 0.05, 0.3]), random.choice([0, 0.3, 0.7, 0.7, 1])
            for _ in range(random.choice([3, 10, 30])):
                await asyncio.sleep(random.expovariate(1 / pause_s))
                if loop.time() < self.quiet_until_s:
                    continue
                if random.random() >= writes:
                    name = random.choice([self.pick_leader, self.pick_replica])()
                    for _ in range(10 if random.random() < 0.02 else 1):
                        self._send(name, self._read)
                    continue
                name = self.pick_leader()
                for _ in range(random.choice([10, 30]) if random.random() < 0.04 else 1):
                    task = self._send(name, self._propose)
                    if task is not None and random.random() < 0.03:
                        loop.call_later(random.choice([0, 0.002, 0.1]), task.cancel)

    def propose_many(self, name, count):
        """Start several proposals on one replica."""
        for _ in range(count):
            self._send(name, self._propose)

    # -- faults --------------------------------------------------------------------------------------------------------

    def draw_duration_s(self, *usual_s):
        """Return how long a fault lasts: one of `usual_s` or, as often, about one of the engine's waits."""
        if usual_s and self.random.random() < 0.5:
            return self.random.choice(usual_s)
        return draw_duration_ms(self.random, self._waits_ms, LONGEST_WAIT_MS) / 1000

    def is_ready(self, name):
        """Return whether a replica's engine has started, and was neither stopped nor killed since."""
        return self.cluster.replicas[name].alive and self.cluster.replicas[name] in self._ready

    def pick_leader(self):
        """Return a replica that last reported itself as the leader, or any if there is none."""
        leaders = [name for name, engine in self.cluster.engines.items() if engine._feed.current.is_local]
        awake = [name for name in leaders if not self.cluster.replicas[name].frozen]
        return self.random.choice(awake or leaders or self.cluster.replica_ids)

    def heal(self):
        """See `Walk`."""
        self._heals += 1
        super().heal()

    def start_replica(self, name):
        """Start a replica in the background, unless it runs."""
        return call_outside(self.cluster.loop.create_task, self._run_replica(name))

    async def _run_replica(self, name):
        if name in self.cluster.engines:
            return
        try:
            engine = await self.cluster.start(name, partial(self.on_leadership, name))
        except EngineStartError as error:
            self.check_failure(name, error)
        else:
            if self.cluster.engines.get(name) is engine:
                self._ready.add(self.cluster.replicas[name])

    def _restart(self):
        """Restart so soon that answers to the former process are still on their way."""
        name = self.pick_replica()
        if name in self.cluster.engines:
            self.kill(name)
        self.start_replica(name)

    def _stop(self):
        self.stop(self.random.choice([self.pick_leader, self.pick_replica])())

    def stop(self, name):
        """Stop a replica gracefully, in the background."""

        async def stop(engine):
            await engine.stop()
            await asyncio.sleep(0.001)  # its callers get their errors
            call_outside(self.cluster.kill_replica, name)

        if self.is_ready(name):
            self._ready.remove(self.cluster.replicas[name])
            self.cluster.replicas[name].start(stop(self.cluster.engines[name]))

    def _change_eligibility(self):
        name, eligible = self.random.choice([(self.pick_leader(), False), (self.pick_replica(), True)])
        if self.is_ready(name) and not self.cluster.replicas[name].frozen:
            self.cluster.replicas[name].call(self.cluster.engines[name].set_eligible, eligible)

    def _freeze_leader(self):
        self.freeze(self.pick_leader(), self.draw_duration_s(0.7, 1.5, 3))

    def freeze(self, name, duration_s):
        """Pause a replica. When it resumes, requests may reach it before its timers and messages do."""
        process = self.cluster.replicas[name]
        process.freeze()
        call_outside(self.cluster.loop.call_later, duration_s, process.thaw)
        if self.random.random() < 0.5:
            self._send(name, self.random.choice([self._read, self._propose]))

    # -- the walk ------------------------------------------------------------------------------------------------------

    def on_failed(self, name, failure):
        """Check why an engine has failed, and end its process."""
        self.check_failure(name, failure)
        call_outside(self.cluster.loop.call_later, 0.001, self._end_process, name, self.cluster.replicas[name])

    def _end_process(self, name, process):
        if process.alive:
            self.cluster.kill_replica(name)

    async def walk(self):
        """Run the faults and the clients. Raises the first `PropertyViolation`."""
        self.cluster.on_failed = self.on_failed
        with self.cluster.end_at_violation():
            try:
                await asyncio.gather(*map(self.start_replica, self.cluster.replica_ids))
                clients = asyncio.create_task(self._run_clients())
                await self.run()
                clients.cancel()
                await self.finish()
            finally:
                for name in list(self.cluster.engines):
                    self.cluster.kill_replica(name)

    async def repair(self):
        """End all faults, and wait until every replica reads and one commits."""
        self.heal()
        for process in self.cluster.replicas.values():
            process.thaw()
        deadline_s = self.cluster.loop.time() + RECOVERY_S
        while not await self.serves(self.cluster.replica_ids):
            if self.cluster.loop.time() > deadline_s:
                self.report("Convergence", f"the replicas do not serve {RECOVERY_S} s after the last fault")
            self._start()
            await asyncio.sleep(0.2)

    async def serves(self, names):
        """Return whether the leader commits a command, and the given replicas then read it."""
        for name, operation in [(self.pick_leader(), self._propose), *((each, self._read) for each in names)]:
            task = self._send(name, operation, 1000)
            if task is None or not (await asyncio.wait([task], timeout=1.1))[0] or not task.result():
                return False
        return True

    async def finish(self):
        """Check that all requests end, and that the log survives a crash of all replicas."""
        waiting = [task for task, process in self._requests.items() if process.alive]
        if waiting and any(self._requests[task].alive for task in (await asyncio.wait(waiting, timeout=11))[1]):
            self.report("EveryProposalEnds", "a request has outlived its timeout")
        for name in list(self.cluster.engines):
            self.kill(name)
        await self.repair()
