"""The guards of Raft's steps, checked on the replicas' cores, their disks and their messages.

A wrong vote, acknowledgement or commit loses data only if just the right faults follow. These rules object at the step
itself, and name the guarantee that depends on it.
"""

from collections import defaultdict

from callboard.consensus.pysyncobj_engine import codec, snapshots
from callboard.consensus.pysyncobj_engine.journal import JOURNAL_FILE, Base
from callboard.consensus.pysyncobj_engine.raft_library import LEADER
from harness.simulation.monitors.raft import _SyncedJournal
from tests.properties.engines.history import LINEARIZABLE


class RaftRules:
    """The rules of one group. `disks` maps names to disks, and `list_cores` returns the running cores by name."""

    def __init__(self, report, disks, list_cores):
        self._report = report
        self._disks = disks
        self._list_cores = list_cores
        self._journals = defaultdict(_SyncedJournal)
        self._synced_votes = {}
        self._votes = {}
        """The candidate for which each replica has voted in each term."""
        self._requests = {}
        """The end of each candidate's log in each term."""
        self._committed = 1
        self._leader_terms = set()
        self._read_numbers = set()
        self._joining = {}
        """For a replica that has lost its disk and has no vote yet: the commit index at that time."""

    def on_disk_lost(self, name):
        """Call this before a replica's disk is replaced."""
        self._joining[name] = self._committed
        self._synced_votes.pop(name, None)
        self._votes = {(voter, term): each for (voter, term), each in self._votes.items() if voter != name}

    def _read_disk(self, name):
        """Return what a replica's journal would hold after a power failure, or None if it has none yet."""
        self._journals[name].update(self._disks[name].read_durable(JOURNAL_FILE))
        return self._journals[name]._content

    def check_message(self, sender, receiver, message):
        """Check a message as it is sent."""
        if isinstance(message, codec.Vote | codec.RequestVote):
            self.check_replica(sender)
            candidate = receiver if isinstance(message, codec.Vote) else sender
            if sender in self._joining:
                self._report("ElectionSafety", f"the new {sender} votes before it has the entries of the old one")
            if self._votes.setdefault((sender, message.term), candidate) != candidate:
                self._report("ElectionSafety", f"{sender} votes twice in term {message.term}")
            if candidate == sender:
                self._requests[sender, message.term] = message.last_term, message.last_index
            else:
                self._check_vote(sender, candidate, message.term)
        elif isinstance(message, codec.ReadIndex):
            if (sender, message.number) in self._read_numbers:
                self._report(LINEARIZABLE, f"{sender} reuses a read's number, so an old reply could confirm a new read")
            self._read_numbers.add((sender, message.number))

    def _check_vote(self, voter, candidate, term):
        disk, raft = self._read_disk(voter), self._list_cores()[voter]._raft
        # While the vote waited for a sync, a leader of this or a later term may have added entries.
        if disk is not None and raft.term() == term and raft.leader_id() is None:
            _, last_index, last_term = disk.entries[-1]
            if (last_term, last_index) > self._requests[candidate, term]:
                self._report("LeaderCompleteness", f"{voter} votes for {candidate}, whose log is older, in term {term}")

    def check_replica(self, name):
        """Check a running replica after a step."""
        core, disk = self._list_cores()[name], self._read_disk(name)
        if disk is None:
            self._report("DurableMembership", f"{name} runs, but its journal is not on its disk")
            return
        term, vote = self._synced_votes.get(name, (0, None))
        if disk.term < term or (disk.term == term and vote not in {None, disk.voted_for}):
            self._report("ElectionSafety", f"the disk of {name} has lost its term or vote of term {term}")
        self._synced_votes[name] = disk.term, disk.voted_for
        base = Base(disk.opening.base_index, disk.opening.base_term)
        if base.index and not self._disks[name].read_durable(snapshots.file_name(base)):
            self._report("DurableMembership", f"the journal of {name} depends on a snapshot that is not on its disk")
        if disk.commit_index > disk.entries[-1][1]:
            self._report("DurableMembership", f"the journal of {name} ends before its commit index, and would not open")
        if name in self._joining and not core.joining and disk.entries[-1][1] < (lost := self._joining.pop(name)):
            self._report("DurableMembership", f"the new {name} may vote, but lacks entry {lost}")
        if core._raft.role() == LEADER:
            self._check_leader(name, core)
        if core.commit_index > self._committed:
            self._check_commit(name, core.commit_index, core.journal.term_at(core.commit_index))
            self._committed = core.commit_index

    def _check_leader(self, name, core):
        term = core._raft.term()
        if term not in self._leader_terms:
            self._leader_terms.add(term)
            voters = {name, *(each for each in self._disks if self._votes.get((each, term)) == name)}
            if 2 * len(voters) <= len(self._disks):
                self._report("ElectionSafety", f"{name} leads in term {term} with the votes of only {sorted(voters)}")
        for follower, node in core._raft.nodes.items():
            index, disk = core._raft.match_index(node), self._read_disk(follower)
            wanted = core.journal.term_at(index)
            if wanted and disk and disk.term <= term and not self._journals[follower].has_entry(index, wanted):
                self._report("DurableMembership", f"{name} counts on entry {index} of {follower}, which lacks it")

    def _check_commit(self, name, index, term):
        """Check that, if all replicas lost power now, none that lacks the entry could win an election."""
        disks = {each: self._read_disk(each) for each in self._disks if each not in self._joining}
        ends = {each: (disk.entries[-1][2], disk.entries[-1][1]) for each, disk in disks.items() if disk}
        for other, end in ends.items():
            could_win = 2 * sum(each <= end for each in ends.values()) > len(self._disks)
            if could_win and not self._journals[other].has_entry(index, term):
                self._report("DurableMembership", f"{name} commits entry {index}, but {other} could win without it")

    def begin_read(self):
        """Return what `check_read` needs to know about the start of a read."""
        return [(core.journal.last_term, core.journal.last_index) for core in self._list_cores().values()]

    def check_read(self, name, core, ends, index):
        """Check that an entry appended after the read began confirms it. An older one proves no leadership now."""
        if any(core.journal.term_at(index) == term and index <= last_index for term, last_index in ends):
            self._report(LINEARIZABLE, f"{name} confirms a read with entry {index}, which is older than the read")
