"""A random walk over the embedded engine, with network, disk and process faults, and a lost disk."""

import errno
from random import Random

from attrs import evolve

from callboard.consensus.pysyncobj_engine import codec
from callboard.testing.virtual_time import run
from harness.simulation.environment.disk import no_fault
from harness.simulation.environment.embedded import FRAME_HEADER_BYTES
from tests.properties.engines.raft_rules import RaftRules
from tests.properties.engines.walk import LogWalk, draw_engine_limits
from tests.support.consensus.engine_cluster import SETTINGS, EngineCluster


def walk_raft(seed):
    """Run one walk."""
    run(_walk(seed))


async def _walk(seed):
    random = Random(seed)
    settings = evolve(
        SETTINGS,
        snapshot_entries=random.choice([8, 30, 1000]),
        snapshot_bytes=random.choice([1500, 1 << 26, 1 << 26]),
        keep_entries=random.choice([0, 5]),
        batch_bytes=random.choice([100, 600, 1 << 18]),
        chunk_bytes=random.choice([200, 1 << 18]),
        fallback_ms=random.choice([1000, 3000]),
    )
    names = [f"r{number}" for number in range(1, random.choice([1, 3, 3, 3, 3, 3, 3, 5, 5, 5]) + 1)]
    links_ms = {
        "reconnect_ms": random.choice([50, 200, 200]),
        "silence_ms": random.choice([400, 2000, 2000]),
        "handshake_ms": random.choice([400, 5000]),
    }
    sizes = {"limits": draw_engine_limits(random), "link_buffer_bytes": random.choice([2000, 1 << 23])}
    cluster = EngineCluster(names, seed=seed, settings=settings, **links_ms, **sizes)
    timeouts_ms = settings.heartbeat_ms, settings.election_min_ms, settings.election_max_ms, settings.fallback_ms
    await RaftWalk(cluster, random, [*timeouts_ms, *links_ms.values()]).walk()


class RaftWalk(LogWalk):
    """The cluster checks Raft's invariants, and this walk adds `RaftRules`."""

    def __init__(self, cluster, random, waits_ms):
        super().__init__(cluster, random, waits_ms, snapshot_bytes=400, command_bytes=100)
        self.disturbances += [self._crash_during_write, self._break_disk, self._compact, self._slow_down_disk]
        if len(cluster.replica_ids) > 1:
            self.disturbances += [self._reset, self._slow_down_link, self._split, self._depose, self._depose]
        else:
            self.disturbances.remove(self._cut)
        self.rules = RaftRules(self.report, cluster.group.disks, self._list_cores)
        self._check_write, cluster.tcp.on_write = cluster.tcp.on_write, self._on_write

    # -- the rules -----------------------------------------------------------------------------------------------------

    def is_cut_off(self, name):
        """See `LogWalk`."""
        names, reachable, reached = self.cluster.replica_ids, self.cluster.links.reachable, [name]
        for one in reached:
            reached += [two for two in names if two not in reached and (reachable(one, two) or reachable(two, one))]
        return 2 * len(reached) <= len(names)

    def check_failure(self, name, error):
        """See `LogWalk`."""
        if "Input/output error" not in str(error) and "Too many open files" not in str(error):
            super().check_failure(name, error)

    def _list_cores(self):
        return {name: engine._core for name, engine in self.cluster.engines.items() if engine._core is not None}

    async def read(self, name, engine, timeout_ms):
        """See `LogWalk`."""
        ends = self.rules.begin_read()
        index = await super().read(name, engine, timeout_ms)
        self.rules.check_read(name, engine._core, ends, index)
        return index

    def _on_write(self, sender, receiver, frame):
        self._check_write(sender, receiver, frame)
        try:
            message = codec.decode(frame[FRAME_HEADER_BYTES:])
        except codec.BadMessage:
            return  # a link's handshake or keepalive
        self.rules.check_message(sender, receiver, message)
        self.rules.check_replica(sender)

    # -- faults --------------------------------------------------------------------------------------------------------

    async def run(self):
        """Inject faults. In some walks, a replica then loses its disk, and more faults hit its replacement."""
        cluster = self.cluster
        if len(cluster.replica_ids) > 2 and self.random.random() < 0.25:
            await super().run(steps=10)
            self.rules.on_disk_lost(name := self.pick_replica())
            self.kill(name)
            await cluster.replace_disk(name, cluster.others(name), live=True)
            self.start_replica(name)
            if self.random.random() < 0.5:
                self._slow_down_disk(name)
            await super().run(steps=25)
        else:
            await super().run()

    async def repair(self):
        """See `LogWalk`."""
        for name, disk in self.cluster.group.disks.items():
            disk.fault = no_fault
            disk.disarm()
            self.cluster.group.slow_down(name, 0)
        await super().repair()

    def heal(self):
        """See `Walk`."""
        super().heal()
        if self.random.random() < 0.5:
            self.cluster.links._latencies_ms.clear()

    def kill(self, name):
        """Crash a replica, with a power loss in half of the cases."""
        self.cluster.group.disks[name].power_lost = self.random.random() < 0.5
        super().kill(name)

    def _reset(self):
        self.cluster.tcp.reset(*self.random.sample(self.cluster.replica_ids, 2))

    def _slow_down_link(self):
        latency_ms = self.random.choice([(0.1, 10), (30, 30), (1, 150)])
        for name in self.cluster.others(one := self.pick_replica()):
            self.cluster.links.set_latency(one, name, latency_ms)

    def _slow_down_disk(self, name=None):
        """Messages pile up during a slow sync, and then share the next one."""
        self.cluster.group.slow_down(name or self.pick_replica(), self.random.choice([0, 5, 40]))

    def _split(self):
        """Partition the replicas, and often lose the messages in between."""
        names = self.cluster.replica_ids
        self._partition({self.pick_leader(), *self.random.sample(names, (len(names) - 1) // 2)})

    def _depose(self):
        """Isolate the leader, with a long or short uncommitted tail, for about an election."""
        leader = self.pick_leader()
        self._partition([leader])
        self.propose_many(leader, self.random.choice([0, 1, 3, 40]))

    def _partition(self, side):
        loop, duration_s = self.cluster.loop, self.draw_duration_s(0.6, 0.9, 1.2, 2)
        loses, one_way = self.random.random() < 0.7, self.random.random() < 0.2
        for name in sorted(side):
            for other in self.cluster.others(*side):
                self.cluster.links.cut(other, name, one_way=one_way)
                if loses:
                    loop.call_later(max(0, duration_s - 0.01), self.cluster.tcp.reset, name, other)
        loop.call_later(duration_s, self.heal)

    def _crash_during_write(self):
        disk = self.cluster.group.disks[self.pick_replica()]
        disk.power_lost, disk.all_lose_power = self.random.random() < 0.5, self.random.random() < 0.2
        disk.crash_after(self.random.randrange(20))

    def _break_disk(self):
        errors = [("write", errno.EIO), ("sync", errno.EIO), ("rename", errno.EIO), ("sync_directory", errno.EIO)]
        disk = self.cluster.group.disks[self.pick_replica()]
        if self.random.random() < 0.6:
            disk.fail_next(*self.random.choice(errors))
        else:  # the engine survives a lack of descriptors, wherever it strikes
            disk.fault = lambda operation, _: (
                errno.EMFILE if operation == "create" and self.random.random() < 0.4 else None
            )

    def _compact(self):
        for name in self.cluster.engines:
            self.cluster.engine(name).compact_now()
