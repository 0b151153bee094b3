----------------------------- MODULE FencedCommits ----------------------------
(* Successive owners of one actor load and commit its state. Each has a      *)
(* higher fencing token, as ExclusiveHandoff shows. Leases are not assumed:  *)
(* a former owner may continue at any time, as after a pause that follows    *)
(* its lease check.                                                          *)
(*                                                                           *)
(* A commit may be delayed or lost, and so may its response. The commit is   *)
(* then in doubt. Before its next turn, the owner reads the version and, if  *)
(* it is unchanged, raises it with an empty commit.                          *)
(*                                                                           *)
(* The state is the set of the writes that it includes. Not modelled:        *)
(* overlapping turns, reminders, deletion, group commit (the store checks    *)
(* each commit of a batch separately) and generations (StoreOwners).         *)
(*                                                                           *)
(* Above an action, @code names its Python function, and @check what tests   *)
(* it.                                                                       *)
EXTENDS Naturals

CONSTANTS
  Tokens,       \* numbers from 1; a token identifies its owner
  MaxCommits    \* of each owner

VARIABLES
  \* @owner: host
  phase,        \* "inactive", "idle", "committing" or "in doubt"
  memory,       \* the state and version that the owner last read or committed
  sent,         \* the number of commits that it has sent
  \* @owner: network
  row,          \* the store's state and version; a load reads it in one step
  fence,        \* the highest token that the store has seen
  commits,      \* in flight: [token, number, expected, state]
  responses,    \* in flight: [commit, accepted]
  \* @owner: ghost
  seen          \* the writes that have been acknowledged or shown to a caller

vars == <<phase, memory, sent, row, fence, commits, responses, seen>>

Row(state, version) == [state |-> state, version |-> version]

Init ==
    /\ phase = [t \in Tokens |-> "inactive"] /\ memory = [t \in Tokens |-> Row({}, 0)] /\ sent = [t \in Tokens |-> 0]
    /\ row = Row({}, 0) /\ fence = 0 /\ commits = {} /\ responses = {} /\ seen = {}

-----------------------------------------------------------------------------
\* A load raises the stored token, so a former owner's late commit is either seen or rejected.
\* A commit in doubt can no longer be applied once the version has changed.
\* @code: impl/callboard/host/runtime/transactions/committer.py::Committer._load
\* @check: tla/check FencedCommits
\* @check: make properties ONLY=turns (tests/properties/store_walks.py)
\* @actor: host t
Load(t) ==
    /\ phase[t] = "inactive" \/ (phase[t] = "in doubt" /\ row.version # memory[t].version)
    /\ t >= fence /\ fence' = t
    /\ memory' = [memory EXCEPT ![t] = row]
    /\ phase' = [phase EXCEPT ![t] = "idle"]
    /\ seen' = seen \cup row.state
    /\ UNCHANGED <<sent, row, commits, responses>>

Send(t, writes) ==
    /\ sent[t] < MaxCommits /\ sent' = [sent EXCEPT ![t] = @ + 1]
    /\ commits' = commits \cup
           {[token |-> t, number |-> sent[t] + 1, expected |-> memory[t].version, state |-> memory[t].state \cup writes]}
    /\ phase' = [phase EXCEPT ![t] = "committing"]
    /\ UNCHANGED <<memory, row, fence, responses, seen>>

\* @code: impl/callboard/host/runtime/transactions/committer.py::Committer._write
\* @check: tla/check FencedCommits
\* @check: make properties ONLY=turns (tests/properties/store_walks.py)
\* @actor: host t
CommitTurn(t) == phase[t] = "idle" /\ Send(t, {<<t, sent[t]>>})

\* @code: impl/callboard/host/runtime/transactions/committer.py::Committer._raise_version
\* @check: tla/check FencedCommits
\* @check: make properties ONLY=turns (tests/properties/store_walks.py)
\* @actor: host t
Supersede(t) == phase[t] = "in doubt" /\ Send(t, {})

\* @code: impl/callboard/host/stores/fencing.py::find_fence_error
\* @code: impl/callboard/host/stores/memory.py::MemoryStore.commit
\* @check: tla/check FencedCommits
\* @check: make properties ONLY=turns (tests/properties/store_walks.py)
\* @actor: store
StoreCommits ==
    /\ \E c \in commits :
           LET accepted == c.token >= fence /\ c.expected = row.version IN
           /\ commits' = commits \ {c}
           /\ row' = IF accepted THEN Row(c.state, row.version + 1) ELSE row
           /\ responses' = responses \cup {[commit |-> c, accepted |-> accepted]}
    /\ UNCHANGED <<phase, memory, sent, fence, seen>>

\* The caller gets its reply only now. After a rejection, the owner must load again.
\* @code: impl/callboard/host/runtime/transactions/committer.py::Committer._confirm
\* @check: tla/check FencedCommits
\* @check: make properties ONLY=turns (tests/properties/store_walks.py)
\* @actor: host t
RecvResponse(t) ==
    /\ phase[t] = "committing"
    /\ \E r \in responses :
           /\ r.commit.token = t /\ r.commit.number = sent[t]
           /\ phase' = [phase EXCEPT ![t] = IF r.accepted THEN "idle" ELSE "inactive"]
           /\ memory' = [memory EXCEPT ![t] = IF r.accepted THEN Row(r.commit.state, r.commit.expected + 1) ELSE @]
           /\ seen' = IF r.accepted THEN seen \cup r.commit.state ELSE seen
    /\ UNCHANGED <<sent, row, fence, commits, responses>>

\* @code: impl/callboard/host/runtime/transactions/committer.py::Committer._give_up
\* @check: tla/check FencedCommits
\* @check: make properties ONLY=turns (tests/properties/store_walks.py)
\* @actor: host t
TimeOut(t) ==
    /\ phase[t] = "committing"
    /\ phase' = [phase EXCEPT ![t] = "in doubt"]
    /\ UNCHANGED <<memory, sent, row, fence, commits, responses, seen>>

Next ==
    \/ \E t \in Tokens : Load(t) \/ CommitTurn(t) \/ Supersede(t) \/ RecvResponse(t) \/ TimeOut(t)
    \/ StoreCommits

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
\* No acknowledged write is lost.
SeenIsStored == seen \subseteq row.state

\* The newest owner may serve reads from memory: no late commit changes the store behind it.
MemoryIsCurrent ==
    \A t \in Tokens :
        (phase[t] = "idle" /\ \A u \in Tokens : u > t => phase[u] = "inactive" /\ sent[u] = 0) => memory[t] = row
=============================================================================
