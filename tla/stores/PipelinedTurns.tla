---------------------------- MODULE PipelinedTurns ----------------------------
(* Under `pipeline_turns`, a call with any key begins while the savepoints   *)
(* of earlier ones wait for the store. OverlappingTurns allows that, and     *)
(* says what the store then holds. This module adds what a writer has READ:  *)
(* its result or exception shows the state that it has found, and so does    *)
(* its receipt.                                                              *)
(*                                                                           *)
(* Each call has a key, and its change is named after it. The actor has one  *)
(* entry, which lists the changes. The host reads that entry and the         *)
(* receipts while commits are in flight, and caches what it finds. Not       *)
(* modelled: readers (OverlappingTurns), messages (DurableMessages), and     *)
(* clients and expiry (Receipts).                                            *)
(*                                                                           *)
(* Above an action, @code names its Python function, and @check what tests   *)
(* it. Trace validation does not cover this module.                          *)
EXTENDS Naturals, Sequences, FiniteSets

CONSTANTS
  MaxCall, MaxKey,
  Cacheable  \* the names that are read beside commits: Entry, and keys for their receipts

VARIABLES
  \* @owner: network
  key,        \* by call
  store,      \* the savepoints that it holds
  applied,    \* how many savepoints a commit has stored whose response is on its way
  reads,      \* the read in flight, if any
  \* @owner: host
  arrived,    \* the calls that have had their turn
  running,    \* the receipt of the method that runs, if any, so far
  raised,     \* the receipts of the methods that have raised, until they join `queue`
  queue,      \* the savepoints that are not confirmed, oldest first
  confirmed,  \* the savepoints that this activation has loaded, or knows to be stored
  cache,      \* for some names, their value; the empty set means "there is none"
  \* @owner: ghost
  answers     \* the receipts that callers have got

turns == <<arrived, running, raised, queue>>
stored == <<store, applied, confirmed>>
vars == <<key, turns, stored, reads, cache, answers>>

Calls == 1..MaxCall
Entry == 0
Oldest(n) == {queue[i] : i \in 1..n}
Queued == Oldest(Len(queue))
StateOf(savepoints) == {s.call : s \in {s \in savepoints : s.changes}}
Find(c, savepoints) == {s \in savepoints : key[s.call] = key[c]}
Version(savepoints) == Cardinality(savepoints)

(* A value is the set of savepoints that have written it.                    *)
Value(name, savepoints) == {s \in savepoints : IF name = Entry THEN s.changes ELSE key[s.call] = name}
Without(names) == [name \in DOMAIN cache \ names |-> cache[name]]

(* What a turn sees. Without a cached value, it reads the confirmed version. *)
Seen(name) == (IF name \in DOMAIN cache THEN cache[name] ELSE Value(name, confirmed)) \cup Value(name, Queued)

Init ==
  /\ key \in [Calls -> 1..MaxKey] /\ store = {} /\ applied = 0 /\ reads = {} /\ arrived = {}
  /\ running = {} /\ raised = {} /\ queue = <<>> /\ confirmed = {} /\ cache = <<>> /\ answers = {}

(* A call waits until every earlier turn with its key has ended.             *)
Admit(c) ==
  /\ c \notin arrived /\ running = {} /\ arrived' = arrived \cup {c}
  /\ Find(c, raised \cup Queued) = {}

\* @code: impl/callboard/host/runtime/turns/executor.py::TurnExecutor._continue_pipeline
\* @check: tla/check PipelinedTurns
\* @check: make properties ONLY=turns (tests/properties/store_walks.py)
\* @actor: host
Begin(c) ==
  /\ Admit(c) /\ UNCHANGED <<key, stored, reads, cache, raised, queue>>
  /\ LET found == Seen(key[c]) IN
     /\ answers' = answers \cup found
     /\ running' = IF found # {} THEN {} ELSE {[call |-> c, changes |-> FALSE, shows |-> StateOf(Seen(Entry))]}

\* @code: impl/callboard/host/runtime/transactions/transaction.py::Transaction._start_next
\* @check: tla/check PipelinedTurns
\* @check: make properties ONLY=turns (tests/properties/store_walks.py)
\* @actor: host
Return(r) ==
  /\ queue' = Append(queue, [r EXCEPT !.changes = TRUE, !.shows = @ \cup {r.call}])
  /\ running' = {} /\ UNCHANGED <<key, stored, reads, cache, arrived, raised, answers>>

\* @code: impl/callboard/host/runtime/transactions/transaction.py::Transaction._confirm_exception
\* @check: tla/check PipelinedTurns
\* @check: make properties ONLY=turns (tests/properties/store_walks.py)
\* @actor: host
Raise(r) ==
  /\ raised' = raised \cup {r} /\ running' = {}
  /\ UNCHANGED <<key, stored, reads, cache, arrived, queue, answers>>

(* An exception becomes the answer once the state behind it is stored.       *)
\* @code: impl/callboard/host/runtime/turns/runner.py::TurnRunner._store_failure
\* @check: tla/check PipelinedTurns
\* @check: make properties ONLY=turns (tests/properties/store_walks.py)
\* @actor: host
Settle(r) ==
  /\ r.shows \cap StateOf(Queued) = {} /\ raised' = raised \ {r}
  /\ queue' = IF r.shows \subseteq StateOf(confirmed) THEN Append(queue, r) ELSE queue
  /\ UNCHANGED <<key, stored, reads, cache, arrived, running, answers>>

(* The store applies a commit of the oldest savepoints, at their version.    *)
\* @actor: environment
Commit(n) ==
  /\ store = confirmed /\ store' = store \cup Oldest(n) /\ applied' = n
  /\ UNCHANGED <<key, turns, confirmed, reads, cache, answers>>

(* The response arrives, and the callers get their answers. The cache takes  *)
(* the new entry, and forgets the keys that now have a receipt. A read in    *)
(* flight may have missed this commit, so it keeps a copy.                   *)
\* @code: impl/callboard/host/runtime/transactions/pipelined_committer.py::PipelinedCommitter._confirm
\* @check: tla/check PipelinedTurns
\* @check: make properties ONLY=turns (tests/properties/store_walks.py)
\* @actor: host
Confirm ==
  LET sent == Oldest(applied)
      kept == Without({key[s.call] : s \in sent})
  IN /\ applied > 0 /\ applied' = 0 /\ queue' = SubSeq(queue, applied + 1, Len(queue))
     /\ confirmed' = confirmed \cup sent /\ answers' = answers \cup sent
     /\ cache' = [name \in DOMAIN kept |-> IF name = Entry THEN kept[name] \cup Value(name, sent) ELSE kept[name]]
     /\ reads' = {[r EXCEPT !.since = @ \cup sent] : r \in reads}
     /\ UNCHANGED <<key, store, arrived, running, raised>>

(* A savepoint is rejected or lost. All later methods fail with it.          *)
\* @actor: environment
Drop(i) ==
  /\ i > applied /\ queue' = SubSeq(queue, 1, i - 1)
  /\ running' = {}
  /\ UNCHANGED <<key, stored, reads, cache, arrived, raised, answers>>

(* The store answers a read from the version that it has, whichever that is. *)
\* @actor: environment
Read(name) ==
  /\ reads = {} /\ name \notin DOMAIN cache
  /\ reads' = {[name |-> name, version |-> Version(store), found |-> Value(name, store), since |-> {}]}
  /\ UNCHANGED <<key, turns, stored, cache, answers>>

(* The host trusts only a confirmed version. The next one may be that of its *)
(* commit in flight, but also that of a successor, which has made the store  *)
(* reject this commit.                                                       *)
\* @code: impl/callboard/host/runtime/transactions/pipelined_committer.py::PipelinedCommitter._read_beside_commits
\* @check: tla/check PipelinedTurns_Reads
\* @check: make properties ONLY=turns (tests/properties/store_walks.py)
\* @actor: host
Learn(r) ==
  /\ r.version <= Version(confirmed) /\ reads' = {}
  /\ cache' = [name \in DOMAIN cache \cup {r.name} |->
                 IF name = r.name THEN r.found \cup Value(name, r.since) ELSE cache[name]]
  /\ UNCHANGED <<key, turns, stored, answers>>

(* The host needs the memory for something else.                             *)
\* @actor: environment
Evict(name) == name \in DOMAIN cache /\ cache' = Without({name}) /\ UNCHANGED <<key, turns, stored, reads, answers>>

(* A new owner runs a call, while this host still believes in its lease.     *)
\* @actor: environment
Supersede(c) ==
  /\ Cacheable # {} /\ c \notin arrived /\ arrived' = arrived \cup {c} /\ Find(c, store) = {}
  /\ store' = store \cup {[call |-> c, changes |-> TRUE, shows |-> StateOf(store) \cup {c}]}
  /\ UNCHANGED <<key, applied, confirmed, reads, cache, running, raised, queue, answers>>

(* The activation ends, perhaps after a lost response, and the next loads.   *)
\* @actor: environment
Reactivate ==
  /\ confirmed' = store /\ applied' = 0 /\ reads' = {} /\ cache' = <<>>
  /\ running' = {} /\ raised' = {} /\ queue' = <<>>
  /\ UNCHANGED <<key, store, arrived, answers>>

Next ==
  \/ \E c \in Calls : Begin(c) \/ Supersede(c)
  \/ \E r \in running : Return(r) \/ Raise(r)
  \/ \E r \in raised : Settle(r)
  \/ \E n \in DOMAIN queue : Commit(n) \/ Drop(n)
  \/ \E name \in Cacheable : Read(name) \/ Evict(name)
  \/ \E r \in reads : Learn(r)
  \/ Confirm \/ Reactivate

Spec == Init /\ [][Next]_vars

SeenIsStored == \A s \in answers : s \in store /\ s.shows \subseteq StateOf(store)
CallsApplyOnce == \A s \in store : Find(s.call, store) = {s}

(* A method reads the entry that goes with the state in memory.              *)
EntriesFollowState == StateOf(Seen(Entry)) = StateOf(confirmed \cup Queued)
===============================================================================
