---------------------------- MODULE PipelinedTurns ----------------------------
(* Under `pipeline_turns`, a call begins while the savepoints of earlier     *)
(* ones wait for the store. OverlappingTurns allows that, and says what the  *)
(* store then holds. This module adds what a writer has READ: its result or  *)
(* exception shows the state that it has found, and so does its receipt.     *)
(*                                                                           *)
(* Each call has a key, and its change is named after it. Not modelled:      *)
(* readers (OverlappingTurns), and clients and expiry (Receipts).            *)
(*                                                                           *)
(* Above an action, @code names its Python function, and @check a model in   *)
(* which TLC takes it. Trace validation does not cover this module.          *)
EXTENDS Naturals, Sequences

CONSTANTS MaxCall, MaxKey

VARIABLES
  \* @owner: network
  key,      \* by call
  store,    \* the savepoints that it holds
  \* @owner: host
  arrived,  \* the calls that have had their turn
  running,  \* the receipt of the method that runs, if any, so far
  raised,   \* the receipts of the methods that have raised, until they join `queue`
  queue,    \* the savepoints that are not stored, oldest first
  \* @owner: ghost
  answers   \* the receipts that callers have got

vars == <<key, store, arrived, running, raised, queue, answers>>

Calls == 1..MaxCall
Queued == {queue[i] : i \in DOMAIN queue}
StateOf(savepoints) == {s.call : s \in {s \in savepoints : s.changes}}
Find(c, savepoints) == {s \in savepoints : key[s.call] = key[c]}

Init ==
  /\ key \in [Calls -> 1..MaxKey] /\ store = {} /\ arrived = {}
  /\ running = {} /\ raised = {} /\ queue = <<>> /\ answers = {}

(* A call waits until every earlier turn with its key has ended.             *)
Admit(c) ==
  /\ c \notin arrived /\ running = {} /\ arrived' = arrived \cup {c}
  /\ Find(c, raised \cup Queued) = {}

\* @code: impl/callboard/host/runtime/turns/executor.py::TurnExecutor._continue_pipeline
\* @check: tla/check PipelinedTurns
\* @actor: host
Begin(c) ==
  /\ Admit(c) /\ UNCHANGED <<key, store, raised, queue>>
  /\ LET found == Find(c, store \cup Queued) IN
     /\ answers' = answers \cup found
     /\ running' = IF found # {} THEN {} ELSE {[call |-> c, changes |-> FALSE, shows |-> StateOf(store \cup Queued)]}

\* @code: impl/callboard/host/runtime/transactions/transaction.py::Transaction._make_way
\* @check: tla/check PipelinedTurns
\* @actor: host
Return(r) ==
  /\ queue' = Append(queue, [r EXCEPT !.changes = TRUE, !.shows = @ \cup {r.call}])
  /\ running' = {} /\ UNCHANGED <<key, store, arrived, raised, answers>>

\* @code: impl/callboard/host/runtime/transactions/transaction.py::Transaction._confirm_exception
\* @check: tla/check PipelinedTurns
\* @actor: host
Raise(r) == raised' = raised \cup {r} /\ running' = {} /\ UNCHANGED <<key, store, arrived, queue, answers>>

(* An exception becomes the answer once the state behind it is stored.       *)
\* @code: impl/callboard/host/runtime/turns/runner.py::TurnRunner._store_failure
\* @check: tla/check PipelinedTurns
\* @actor: host
Settle(r) ==
  /\ r.shows \cap StateOf(Queued) = {} /\ raised' = raised \ {r}
  /\ queue' = IF r.shows \subseteq StateOf(store) THEN Append(queue, r) ELSE queue
  /\ UNCHANGED <<key, store, arrived, running, answers>>

(* The store applies a commit, and its callers get their answers.            *)
\* @actor: environment
Commit(n) ==
  LET sent == {queue[i] : i \in 1..n} IN
  /\ store' = store \cup sent /\ answers' = answers \cup sent /\ queue' = SubSeq(queue, n + 1, Len(queue))
  /\ UNCHANGED <<key, arrived, running, raised>>

(* A savepoint is rejected or lost. All later methods fail with it.          *)
\* @actor: environment
Drop(i) ==
  /\ queue' = SubSeq(queue, 1, i - 1)
  /\ running' = {}
  /\ UNCHANGED <<key, store, arrived, raised, answers>>

Next ==
  \/ \E c \in Calls : Begin(c)
  \/ \E r \in running : Return(r) \/ Raise(r)
  \/ \E r \in raised : Settle(r)
  \/ \E n \in DOMAIN queue : Commit(n) \/ Drop(n)

Spec == Init /\ [][Next]_vars

SeenIsStored == \A s \in answers : s \in store /\ s.shows \subseteq StateOf(store)
CallsApplyOnce == \A s \in store : Find(s.call, store) = {s}
===============================================================================
