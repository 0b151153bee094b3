--------------------------- MODULE RaftMembership ---------------------------
(***************************************************************************)
(* The membership on top of ReplicatedLog. It refines Membership.          *)
(*                                                                         *)
(* Each replica applies log entries to its state in order. After a crash,  *)
(* it replays the log from the initial state.                              *)
(*                                                                         *)
(* A new leader's first entry starts an epoch, and the leader tags client  *)
(* commands with it. The engine may delay a command and append it under a  *)
(* later leader; apply then rejects it as stale. Clients retry commands    *)
(* with unknown outcomes, and sessions deduplicate them.                   *)
(*                                                                         *)
(* The omissions of ReplicatedLog apply here too. A restored backup        *)
(* replaces the initial state.                                             *)
(***************************************************************************)

\* Above an action, @code names its Python function, and @check what tests it.
\* Log!Name is defined in ReplicatedLog.tla. The code of those steps guards the PySyncObj library, which runs Raft.
\* To check the code against this module, after `make setup`:
\*     .venv/bin/python -m harness.traces --spec RaftMembership
\*     .venv/bin/python -m pytest tests/properties/engines tests/server/test_proposer.py
EXTENDS Integers, FiniteSets, Sequences

CONSTANTS
  Replicas,       \* identities of the replicas
  Nobody,         \* not a replica
  Hosts,          \* names of hosts
  Sessions,       \* client sessions
  Commands,       \* commands that clients may call
  Reads,          \* reads that clients may call
  Epochs,         \* leader epochs and
  Indices,        \* log positions that are considered
  Generations,    \* generations that restores may use
  SessionOf(_),   \* the session of a command
  SeqOf(_),       \* its number in the session, from 1
  BatchOf(_)      \* what it does: [join |-> hosts, leave |-> other hosts]

VARIABLES
  \* @owner: replica
  term, vote, meta, log, synced, role, applied,       \* ReplicatedLog explains these
  state,        \* the result of the entries that a replica has applied
  \* @owner: network
  candidacies, votes, appends, confirmed, commits,    \* ReplicatedLog explains these
  requests,     \* commands sent by clients
  successes,    \* commands acknowledged as successful
  submissions,  \* what the service gave to the engine: [kind, what, epoch]
  readRequests, \* reads sent by clients
  readReplies,  \* their responses: [what, idx, table]
  \* @owner: environment
  base,         \* the state that every replica starts from: the first one, or a restored backup
  backup,       \* a backup of some replica's state
  reported,     \* the highest generation that hosts and the operator know of
  \* @owner: ghost
  committed,    \* entries that some replica has applied
  states,       \* the state after each of them
  bound,        \* for each read: the commit index, and the acknowledged or observed commands, when it started
  past          \* tables that there were before the last restore

(* See ReplicatedLog. Engine configs and traces override this. *)
AsTheEngine == FALSE

Log == INSTANCE ReplicatedLog WITH Values <- {}

\* Variable groups for UNCHANGED.
logVars == <<term, vote, meta, log, synced, role, applied, candidacies, votes, appends, confirmed, commits, committed>>
clientVars == <<requests, successes, submissions, readRequests, readReplies>>
operatorVars == <<base, backup, reported, past>>
serviceVars == <<state, clientVars, operatorVars, states, bound>>
vars == <<logVars, serviceVars>>

Expired == -1
NoBackup == [gen |-> 0]
NoBound == [idx |-> 0, acked |-> {}]

-----------------------------------------------------------------------------
(* The state machine. It sees nothing but the state and the entry. *)

FirstState ==
  [gen     |-> 1,
   version |-> 0,
   members |-> [h \in Hosts |-> 0],             \* number of the incarnation, 0 if not a member
   issued  |-> 0,                               \* highest incarnation number given out
   epoch   |-> 0,
   last    |-> [s \in Sessions |-> 0],          \* newest command of each session, or Expired
   times   |-> [c \in Commands |-> 0]]          \* how often each took effect; for the properties only

MembersAfter(st, batch) ==
  [h \in Hosts |-> IF h \in batch.join THEN st.issued + 1
                   ELSE IF h \in batch.leave THEN 0
                   ELSE st.members[h]]

TakeEffect(st, c) ==
  LET members == MembersAfter(st, BatchOf(c)) IN
  [st EXCEPT !.members = members,
             !.version = IF members = st.members THEN @ ELSE @ + 1,
             !.issued  = IF BatchOf(c).join = {} THEN @ ELSE @ + 1,
             !.last[SessionOf(c)] = SeqOf(c),
             !.times[c] = @ + 1]

ApplyCommand(st, e) ==
  IF e.epoch # st.epoch THEN st                                 \* submitted under a leader that is gone
  ELSE IF st.last[SessionOf(e.what)] = Expired THEN st          \* can no longer be deduplicated
  ELSE IF SeqOf(e.what) <= st.last[SessionOf(e.what)] THEN st   \* repeated, or overtaken
  ELSE TakeEffect(st, e.what)

ApplyExpiry(st, e) ==
  IF e.epoch # st.epoch THEN st ELSE [st EXCEPT !.last[e.what] = Expired]

ApplyEntry(st, e) ==
  CASE e.kind = "epoch"   -> [st EXCEPT !.epoch = @ + 1]
    [] e.kind = "command" -> ApplyCommand(st, e)
    [] e.kind = "expire"  -> ApplyExpiry(st, e)
    [] e.kind = "barrier" -> st

(* What clients see of a state. *)
TableOf(st) ==
  [gen     |-> st.gen,
   version |-> st.version,
   members |-> st.members,
   issued  |-> st.issued,
   applied |-> {c \in Commands : st.times[c] > 0},
   expired |-> {s \in Sessions : st.last[s] = Expired}]

-----------------------------------------------------------------------------
Submission(kind, what, epoch) == [kind |-> kind, what |-> what, epoch |-> epoch]
ReadReplyMessage(d, i, st) == [what |-> d, idx |-> i, table |-> TableOf(st)]

Init ==
  /\ Log!Init
  /\ state = [r \in Replicas |-> FirstState]
  /\ requests = {}
  /\ successes = {}
  /\ submissions = {}
  /\ readRequests = {}
  /\ readReplies = {}
  /\ base = FirstState
  /\ backup = NoBackup
  /\ reported = 1
  /\ states = <<>>
  /\ bound = [d \in Reads |-> NoBound]
  /\ past = {}

-----------------------------------------------------------------------------
(* The steps of the log. Only those that apply entries, and crashes, change a state. *)

\* @code: impl/callboard/consensus/pysyncobj_engine/elections.py::ElectingRaft._guard_campaign
\* @check: tla/check MCFailover
\* @check: make properties ONLY=raft-steps (tests/properties/engines/raft_steps.py)
\* @actor: replica r
Timeout(r) == Log!Timeout(r) /\ UNCHANGED serviceVars

\* @code: impl/callboard/consensus/pysyncobj_engine/elections.py::ElectingRaft._on_request_vote
\* @check: tla/check MCFailover
\* @check: make properties ONLY=raft-steps (tests/properties/engines/raft_steps.py)
\* @actor: replica r
GrantVote(r, c) == Log!GrantVote(r, c) /\ UNCHANGED serviceVars

\* @code: impl/callboard/consensus/pysyncobj_engine/elections.py::ElectingRaft._on_request_vote
\* @check: tla/check MCFailover
\* @check: make properties ONLY=raft-steps (tests/properties/engines/raft_steps.py)
\* @actor: replica r
RejectVote(r, c) == Log!RejectVote(r, c) /\ UNCHANGED serviceVars

\* @code: impl/callboard/consensus/pysyncobj_engine/elections.py::ElectingRaft._on_vote
\* @check: tla/check MCFailover
\* @check: make properties ONLY=raft-steps (tests/properties/engines/raft_steps.py)
\* @actor: replica r
BecomeLeader(r) == Log!BecomeLeader(r) /\ UNCHANGED serviceVars

\* @code: impl/callboard/consensus/pysyncobj_engine/guards.py::GuardedRaft._on_append
\* @check: tla/check MCFailover
\* @check: make properties ONLY=raft-steps (tests/properties/engines/raft_steps.py)
\* @actor: replica r
RecvAppend(r, i) == Log!RecvAppend(r, i) /\ UNCHANGED serviceVars

\* @code: impl/callboard/consensus/pysyncobj_engine/journal.py::Journal.sync
\* @check: tla/check MCFailover
\* @check: make properties ONLY=raft-steps (tests/properties/engines/raft_steps.py)
\* @actor: replica r
Sync(r) == Log!Sync(r) /\ UNCHANGED serviceVars

\* @code: impl/callboard/consensus/pysyncobj_engine/core.py::Core.apply_entry
\* @code: impl/callboard/core/state/membership.py::apply
\* @check: tla/check MCFailover
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: replica r
Apply(r) ==
  /\ Log!Apply(r)
  /\ LET next == ApplyEntry(state[r], log[r][applied[r] + 1]) IN
       /\ state' = [state EXCEPT ![r] = next]
       /\ states' = IF applied[r] = Len(states) THEN Append(states, next) ELSE states
  /\ UNCHANGED <<clientVars, operatorVars, bound>>

Forgets(r) ==
  /\ state' = [state EXCEPT ![r] = base]
  /\ UNCHANGED <<clientVars, operatorVars, states, bound>>

\* @check: tla/check MCRaftMembership_Retries
\* @actor: environment
Kill(r) == Log!Kill(r) /\ Forgets(r)

\* @check: tla/check MCRaftMembership_Retries
\* @actor: environment
LosePower(r) == Log!LosePower(r) /\ Forgets(r)

-----------------------------------------------------------------------------
(* Clients, and the service above the engine. *)

\* A client requests a change of the membership.
\* @code: impl/callboard/server/proposer.py::Proposer.propose_at
\* @check: tla/check MCRaftMembership_Retries
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: client
Call(c) ==
  /\ c \notin requests
  /\ \A d \in Commands : (SessionOf(d) = SessionOf(c) /\ SeqOf(d) < SeqOf(c)) => d \in requests
  /\ requests' = requests \cup {c}
  /\ UNCHANGED <<logVars, state, successes, submissions, readRequests, readReplies, operatorVars, states, bound>>

Submits(sub) ==
  /\ sub \notin submissions
  /\ submissions' = submissions \cup {sub}
  /\ UNCHANGED <<logVars, state, requests, successes, readRequests, readReplies, operatorVars, states, bound>>

\* The leader submits a client's command to the log, marked with its epoch.
\* @code: impl/callboard/server/proposer.py::Proposer._propose_with_retries
\* @check: tla/check MCFailover
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: replica r
Submit(r, c) ==
  /\ Log!EpochStarted(r)
  /\ c \in requests
  /\ Submits(Submission("command", c, state[r].epoch))

\* The leader submits the expiry of a client's session to the log.
\* @code: impl/callboard/server/proposer.py::Proposer.open
\* @check: tla/check MCRaftMembership_ExpiredRetry
\* @check: make properties ONLY=cluster (tests/properties/cluster/machine.py)
\* @actor: replica r
SubmitExpiry(r, s) ==
  /\ Log!EpochStarted(r)
  /\ Submits(Submission("expire", s, state[r].epoch))

(***************************************************************************)
(* The engine's leader appends what was submitted, also by earlier leaders *)
(* and possibly twice.                                                     *)
(***************************************************************************)
\* The leader appends a submitted entry to its log, possibly for the second time.
\* @code: impl/callboard/consensus/pysyncobj_engine/core.py::Core.take_entries
\* @check: tla/check MCFailover
\* @check: make properties ONLY=raft-steps (tests/properties/engines/raft_steps.py)
\* @actor: replica r
AppendSubmitted(r, kind, what, epoch) ==
  /\ Submission(kind, what, epoch) \in submissions
  /\ Log!LeaderAppends(r, Log!Entry(term[r], kind, what, epoch))
  /\ UNCHANGED serviceVars

(***************************************************************************)
(* A replica that has applied the command acknowledges it. Once a later    *)
(* command in the session supersedes it, its outcome is unknown.           *)
(***************************************************************************)
\* A replica tells the client that its command has taken effect.
\* @code: impl/callboard/consensus/pysyncobj_engine/core.py::Core.apply_entry
\* @check: tla/check MCFailover
\* @check: make properties ONLY=raft-steps (tests/properties/engines/raft_steps.py)
\* @actor: replica r
Reply(r, c) ==
  /\ state[r].last[SessionOf(c)] = SeqOf(c)
  /\ c \notin successes
  /\ successes' = successes \cup {c}
  /\ UNCHANGED <<logVars, state, requests, submissions, readRequests, readReplies, operatorVars, states, bound>>

\* A client starts a read, which must see every entry that is committed by now.
\* @code: impl/callboard/consensus/pysyncobj_engine/core.py::Core.read_barrier
\* @check: tla/check MCFailover
\* @check: make properties ONLY=raft-steps (tests/properties/engines/raft_steps.py)
\* @actor: client
ReadCall(d) ==
  /\ d \notin readRequests
  /\ readRequests' = readRequests \cup {d}
  /\ bound' = [bound EXCEPT ![d] = [idx |-> Len(committed),
                                    acked |-> successes \cup UNION {m.table.applied : m \in readReplies}]]
  /\ UNCHANGED <<logVars, state, requests, successes, submissions, readReplies, operatorVars, states>>

(***************************************************************************)
(* A read waits for a barrier appended after it arrived. Any replica that  *)
(* has applied the barrier may respond, and the client takes the first     *)
(* response.                                                               *)
(***************************************************************************)
\* The leader appends a barrier entry for a read.
\* @code: impl/callboard/consensus/pysyncobj_engine/reads.py::LinearizableReads.attach
\* @check: tla/check MCFailover
\* @check: make properties ONLY=raft-steps (tests/properties/engines/raft_steps.py)
\* @actor: replica r
AppendBarrier(r, d) ==
  /\ d \in readRequests
  /\ Log!LeaderAppends(r, Log!Entry(term[r], "barrier", d, 0))
  /\ UNCHANGED serviceVars

BarrierPassed(r, d) ==
  \E i \in 1..applied[r] :
    /\ log[r][i].kind = "barrier"
    /\ log[r][i].what = d

\* A replica answers a read from the state that it has applied.
\* @code: impl/callboard/consensus/pysyncobj_engine/reads.py::LinearizableReads.on_applied
\* @check: tla/check MCFailover
\* @check: make properties ONLY=raft-steps (tests/properties/engines/raft_steps.py)
\* @actor: replica r
ReadReply(r, d) ==
  /\ BarrierPassed(r, d)
  /\ \A m \in readReplies : m.what # d
  /\ readReplies' = readReplies \cup {ReadReplyMessage(d, applied[r], state[r])}
  /\ UNCHANGED <<logVars, state, requests, successes, submissions, readRequests, operatorVars, states, bound>>

-----------------------------------------------------------------------------
(* The operator. *)

\* An operator saves a replica's state as a backup.
\* @check: tla/check MCRaftMembership_OneRestore
\* @actor: environment
TakeBackup(r) ==
  /\ backup # state[r]
  /\ backup' = state[r]
  /\ UNCHANGED <<logVars, state, clientVars, base, reported, past, states, bound>>

(* The state after n committed entries. *)
CommittedState(n) == IF n = 0 THEN base ELSE states[n]

Newest == CommittedState(Len(states))

TablesSinceRestore == {TableOf(CommittedState(n)) : n \in 0..Len(states)}

(***************************************************************************)
(* All replicas restart from the backup with empty logs, in a generation   *)
(* higher than any known to the backup, the hosts or the operator. Clients *)
(* retry their requests. No other message carries over, because the new    *)
(* cluster has a different identity.                                       *)
(***************************************************************************)
\* An operator restores the backup into a new cluster.
\* @check: tla/check MCRaftMembership_OneRestore
\* @actor: environment
Restore ==
  LET known == IF reported > backup.gen THEN reported ELSE backup.gen
      start == [backup EXCEPT !.gen = known + 1]
  IN /\ backup # NoBackup
     /\ Log!AnotherCluster
     /\ state' = [r \in Replicas |-> start]
     /\ base' = start
     /\ successes' = {}
     /\ submissions' = {}
     /\ readRequests' = {}
     /\ readReplies' = {}
     /\ reported' = start.gen
     /\ states' = <<>>
     /\ bound' = [d \in Reads |-> NoBound]
     /\ past' = past \cup TablesSinceRestore
     /\ UNCHANGED <<requests, backup>>

Next ==
  \/ \E r \in Replicas : Timeout(r) \/ BecomeLeader(r) \/ Sync(r) \/ Apply(r)
  \/ \E r \in Replicas : Kill(r) \/ LosePower(r) \/ TakeBackup(r)
  \/ \E r, c \in Replicas : GrantVote(r, c) \/ RejectVote(r, c)
  \/ \E r \in Replicas, i \in Indices : RecvAppend(r, i)
  \/ \E c \in Commands : Call(c)
  \/ \E r \in Replicas, c \in Commands : Submit(r, c) \/ Reply(r, c)
  \/ \E r \in Replicas, s \in Sessions : SubmitExpiry(r, s)
  \/ \E r \in Replicas, e \in Epochs, c \in Commands : AppendSubmitted(r, "command", c, e)
  \/ \E r \in Replicas, e \in Epochs, s \in Sessions : AppendSubmitted(r, "expire", s, e)
  \/ \E d \in Reads : ReadCall(d)
  \/ \E r \in Replicas, d \in Reads : AppendBarrier(r, d) \/ ReadReply(r, d)
  \/ Restore

Spec == Init /\ [][Next]_vars

(***************************************************************************)
(* Fairness under a stable leader: replicas keep receiving, syncing and    *)
(* applying, and the service keeps submitting and responding. Elections,   *)
(* clients and faults have no fairness. Weak fairness suffices because     *)
(* messages stay in the network.                                           *)
(***************************************************************************)
Fairness ==
  /\ \A r \in Replicas : WF_vars(Sync(r)) /\ WF_vars(Apply(r))
  /\ \A r \in Replicas, i \in Indices : WF_vars(RecvAppend(r, i))
  /\ \A r \in Replicas, c \in Commands : WF_vars(Submit(r, c)) /\ WF_vars(Reply(r, c))
  /\ \A r \in Replicas, e \in Epochs, c \in Commands : WF_vars(AppendSubmitted(r, "command", c, e))
  /\ \A r \in Replicas, d \in Reads : WF_vars(AppendBarrier(r, d)) /\ WF_vars(ReadReply(r, d))

FairSpec == Spec /\ Fairness

-----------------------------------------------------------------------------
(* Properties. *)

(* The properties of ReplicatedLog. *)
TypeOK == Log!TypeOK
OneLeaderInTerm == Log!OneLeaderInTerm
LogMatching == Log!LogMatching
CommittedSurvives == Log!CommittedSurvives

(* Replicas that have applied the same number of entries are in the same state. *)
ReplicaAgreement == Log!ReplicaAgreement /\ \A r \in Replicas : state[r] = CommittedState(applied[r])

(***************************************************************************)
(* Only commands that were called and took effect are acknowledged. A read *)
(* returns a table that was current at some instant since it started,      *)
(* including all previously acknowledged changes.                          *)
(***************************************************************************)
LinearizableMembership ==
  /\ \A c \in successes : c \in requests /\ Newest.times[c] > 0
  /\ \A m \in readReplies :
       /\ m.idx \in bound[m.what].idx..Len(committed)
       /\ m.table = TableOf(CommittedState(m.idx))
       /\ bound[m.what].acked \subseteq m.table.applied

(* An acknowledged change survives a power loss at all replicas.    *)
PositionOf(c) == CHOOSE n \in 0..Len(committed) :
  /\ CommittedState(n).times[c] > 0
  /\ (n > 0) => (CommittedState(n - 1).times[c] = 0)

DurableMembership ==
  \A c \in successes :
    /\ Newest.times[c] > 0
    /\ Log!SurvivesPowerLoss(PositionOf(c))

(* The version rises by one exactly when the members change, and no version identifies two tables. *)
GenerationExact ==
  /\ \A n \in 1..Len(committed) :
       LET old == CommittedState(n - 1)
           new == CommittedState(n)
       IN new.version = (IF new.members = old.members THEN old.version ELSE old.version + 1)
  /\ \A t \in past : \A n \in 0..Len(committed) :
       LET st == CommittedState(n)
       IN (t.gen = st.gen /\ t.version = st.version) => (t.members = st.members)

(* However often a command was submitted, appended and repeated: it took effect at most once. *)
ApplyOnce == \A c \in Commands : Newest.times[c] <= 1

(* A command takes effect only in the epoch of the leader that submitted it. *)
EpochFenced ==
  \A n \in 1..Len(committed) :
    (CommittedState(n).last # CommittedState(n - 1).last) =>
      (committed[n].epoch = CommittedState(n - 1).epoch)

(***************************************************************************)
(* Once the leader of the highest term is stable and crashes stop, every   *)
(* read gets a response, as does every command that is not superseded or   *)
(* expired. Crashes must stop because followers could otherwise always     *)
(* lose power before syncing. LeaderStays also assumes that the epoch has  *)
(* started, which EpochStarts in LIVERaftMembership checks.                *)
(***************************************************************************)
Served == \A c \in requests : c \in successes \/ Newest.last[SessionOf(c)] \notin 0..SeqOf(c)
ReadsServed == \A d \in readRequests : \E m \in readReplies : m.what = d
CrashesEnd == <>[][\A r \in Replicas : ~Kill(r) /\ ~LosePower(r)]_vars
LeaderStays == <>[](\E r \in Replicas : Log!EpochStarted(r) /\ \A q \in Replicas : term[q] <= term[r])
Progress == (CrashesEnd /\ LeaderStays) => []<>(Served /\ ReadsServed)

-----------------------------------------------------------------------------
(* The refinement: an entry takes effect when the first replica applies it. *)

Replies(d) == {m \in readReplies : m.what = d}
NoReply == [gen |-> 0]

OpenReads == {d \in readRequests : Replies(d) = {}}

Abstract == INSTANCE Membership WITH
  called <- requests,
  acked  <- successes,
  table  <- TableOf(Newest),
  past   <- past \cup TablesSinceRestore,
  open   <- OpenReads,
  may    <- [d \in Reads |-> IF d \in OpenReads
                             THEN {TableOf(CommittedState(n)) : n \in bound[d].idx..Len(committed)}
                             ELSE {}],
  after  <- [d \in Reads |-> bound[d].acked],
  got    <- [d \in Reads |-> IF Replies(d) = {} THEN NoReply ELSE (CHOOSE m \in Replies(d) : TRUE).table]

RefinesMembership == Abstract!Spec
=============================================================================
