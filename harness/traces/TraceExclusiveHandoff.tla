----------------------- MODULE TraceExclusiveHandoff -----------------------
\* Validates traces of the implementation against ExclusiveHandoff. Each line
\* names an action, its arguments and the resulting state. TraceStep accepts
\* the line if the action is enabled and produces that state. Every state must
\* also satisfy the invariants. The TLC runner generates TraceData, which
\* defines the traces, the current Line and Is(name).
\*
\* A trace covers one slot and the incarnations that owned it or acted on it.
\* README.md describes this projection and why it is sound. The namespace
\* starts empty: version 1 precedes the first batch.
EXTENDS ExclusiveTurns, EarlyGrants, TraceData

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
    /\ known = {}
    /\ writes = {}
    /\ stored = [s \in Slots |-> 0]

-----------------------------------------------------------------------------
\* Rejects lines that name an unknown incarnation.
By(name) == Is(name) /\ Line.i \in Incarnations

\* The slot's replicated state after the step.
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

\* Checks that the specification allows a sent message, without taking a step.
Said ==
    /\ \/ Is("SaysGranted") /\ Grant(S, Line.i, Line.n, Line.f, Line.e) \in msgs
       \/ Is("SaysReleased") /\ Released(Line.i, S, Line.v) \in msgs
       \/ Is("SaysRequest") /\ Request(Line.i, S, Line.n, Line.f) \in msgs
    /\ UNCHANGED turnVars

\* A grant that precedes its confirmation is a step. A deposed leader can send one after the log has moved on.
GrantedEarly ==
    /\ Is("GrantReleased") \/ Is("SaysGranted")
    /\ \E k \in known : <<k.owner, k.since, k.fence, k.epoch>> = <<Line.i, Line.n, Line.f, Line.e>> /\ GrantReleased(k)
    /\ UNCHANGED <<turn, writes, stored>>

TraceStep == ((((Server \/ Host \/ Around) /\ TurnsKept) \/ Turns \/ Said) /\ Remember) \/ GrantedEarly
=============================================================================
