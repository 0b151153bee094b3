----------------------- MODULE TraceExclusiveHandoff -----------------------
(* Is a trace of the implementation a behaviour of ExclusiveHandoff?  Each   *)
(* line of a trace names an action, its arguments and what was so after it;  *)
(* TraceStep takes the line if the action is enabled and leads to just that. *)
(* The runner of TLC writes the module TraceData, which has the traces, the   *)
(* next Line and Is(name), and follows each trace to its end.  Every state   *)
(* on the way has to satisfy the invariants too.                             *)
(*                                                                           *)
(* A trace is about one slot and the incarnations that ever owned it or      *)
(* acted on it; harness/conformance projects it from what all processes      *)
(* wrote.  README.md says how, and why that is sound.  The namespace         *)
(* begins empty here: version 1 is the one before the first batch.           *)
EXTENDS ExclusiveTurns, TraceData

TraceIncarnations == 1..Numbers
TraceHostOf == [i \in TraceIncarnations |-> (i - 1) % Names]
S == 1

TraceInit ==
    /\ version = 1
    /\ members = {} /\ issued = {} /\ tombs = {}
    /\ owner = [s \in Slots |-> Nobody]
    /\ since = [s \in Slots |-> 1]
    /\ pending = [s \in Slots |-> {}]
    /\ fence = [s \in Slots |-> 1]
    /\ proposed = {}
    /\ epoch = 1
    /\ waited = {}
    /\ process = [i \in Incarnations |-> "unborn"]
    /\ table = [i \in Incarnations |->
                  [version |-> 0, owner |-> [s \in Slots |-> Nobody], since |-> [s \in Slots |-> 0]]]
    /\ grant = [i \in Incarnations |-> [s \in Slots |-> NoGrant]]
    /\ turn = [i \in Incarnations |-> [s \in Slots |-> 0]]
    /\ lease = [i \in Incarnations |-> FALSE]
    /\ heard = [i \in Incarnations |-> 0]
    /\ over = {}
    /\ msgs = {}
    /\ writes = {}
    /\ stored = [s \in Slots |-> 0]

-----------------------------------------------------------------------------
\* A line may name anybody; only incarnations can act.
By(name) == Is(name) /\ Line.i \in Incarnations

\* What the replicated state says of the slot after the step.
ServerIs ==
    /\ version' = Line.v /\ members' = Line.m /\ tombs' = Line.t
    /\ owner'[S] = Line.o /\ since'[S] = Line.n /\ fence'[S] = Line.f /\ pending'[S] = Line.p

TableIs(i) == table'[i].version = Line.v /\ table'[i].owner[S] = Line.o /\ table'[i].since[S] = Line.n

Server ==
    \/ By("Upsert") /\ Upsert(Line.i) /\ ServerIs
    \/ By("Remove") /\ Remove(Line.i) /\ ServerIs
    \/ Is("Rebalance") /\ Rebalance /\ ServerIs
    \/ Is("ProposeConfirm") /\ ProposeConfirm(S) /\ since[S] = Line.n
    \/ Is("ApplyConfirm") /\ ApplyConfirm(S) /\ pending'[S] = Line.p
    \/ By("RemoveTombstone") /\ RemoveTombstone(Line.i) /\ pending'[S] = Line.p
    \/ Is("RaiseFence") /\ RaiseFence(S) /\ fence'[S] = Line.f
    \/ Is("StartEpoch") /\ StartEpoch /\ epoch' = Line.e

Host ==
    \/ By("Start") /\ Start(Line.i) /\ TableIs(Line.i)
    \/ By("Install") /\ Install(Line.i) /\ TableIs(Line.i)
    \/ By("LearnGone") /\ LearnGone(Line.i)
    \/ By("Leave") /\ Leave(Line.i)
    \/ By("Release") /\ Release(Line.i, S)
    \/ /\ By("Accept")
       /\ Accept(Line.i, S)
       /\ grant'[Line.i][S] = [live |-> TRUE, since |-> Line.n, fence |-> Line.f]
       /\ heard'[Line.i] = Line.e
    \/ By("RecvEpoch") /\ RecvEpoch(Line.i) /\ heard'[Line.i] = Line.e
    \/ By("Deregister") /\ Deregister(Line.i)

Around ==
    \/ By("LeaseStarts") /\ LeaseStarts(Line.i)
    \/ By("LeaseRunsOut") /\ LeaseRunsOut(Line.i)
    \/ By("WaitRunsOut") /\ WaitRunsOut(Line.i)
    \/ By("Crash") /\ Crash(Line.i)

Turns ==
    \/ By("Admit") /\ Admit(Line.i, S) /\ turn'[Line.i][S] = Line.f
    \/ By("Effect") /\ turn[Line.i][S] = Line.f /\ Effect(Line.i, S)
    \/ By("EndTurn") /\ EndTurn(Line.i, S)
    \/ By("StoreAccepts") /\ StoreAccepts /\ stored'[S] = Line.f
    \/ /\ By("StoreRejects")
       /\ StoreRejects
       /\ writes' = writes \ {[from |-> Line.i, slot |-> S, fence |-> Line.f]}

\* What is said must be what may be said: no step of the protocol, only a look at it.
Said ==
    /\ \/ Is("SaysGranted") /\ Grant(S, Line.i, Line.n, Line.f, Line.e) \in msgs
       \/ Is("SaysReleased") /\ Released(Line.i, S, Line.v) \in msgs
       \/ Is("SaysRequest") /\ Request(Line.i, S, Line.n, Line.f) \in msgs
    /\ UNCHANGED turnVars

TraceStep == ((Server \/ Host \/ Around) /\ TurnsKept) \/ Turns \/ Said
=============================================================================
