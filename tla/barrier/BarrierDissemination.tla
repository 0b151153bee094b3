------------------------ MODULE BarrierDissemination ------------------------
(***************************************************************************)
(* The `barrier' policy: rounds of lock, update, unlock over streams.      *)
(*                                                                         *)
(* The leader commits one table version per batch of additions and         *)
(* removals, and distributes it in a three-phase round. Every              *)
(* participating stream acknowledges every phase. A host that reconnects   *)
(* without changing the table is pushed the newest table separately,       *)
(* between rounds. So is a host whose actor types change and change back:  *)
(* a sidecar tells Dapr's Scheduler its types only when it is unlocked.    *)
(*                                                                         *)
(* Modelled: stream failures that the two ends notice at different times;  *)
(* messages that are lost with their stream or arrive after those of a     *)
(* newer one; hosts that crash and lose their state, or reconnect with     *)
(* their table; round timeouts that close only silent streams; batching;   *)
(* leader changes, which close all streams but keep the members and        *)
(* version.                                                                *)
(*                                                                         *)
(* Not modelled: the wire format, multiple namespaces, hosts without actor *)
(* types, changes of types that last (they are committed like additions),  *)
(* clocks (a timeout may fire whenever an acknowledgement is               *)
(* outstanding), consensus (see ReplicatedLog), relays (a stream ends with *)
(* its leader, the harder case for the host), and deposed leaders that     *)
(* keep sending. Their earlier messages stay in flight, but a leader       *)
(* admits a stream only after a quorum has confirmed its epoch.            *)
(***************************************************************************)

\* Above an action, @code names its Python function, and @check what tests it.
\* The hosts are Dapr's sidecars, so their @code is the harness's model, which checks versions more strictly.
\* To check the code against this module, after `make setup`:
\*     .venv/bin/python -m harness.traces --spec BarrierDissemination
\*     .venv/bin/python -m pytest tests/properties/reference/test_machines.py -k barrier
EXTENDS Naturals, FiniteSets, Sequences

CONSTANTS
    Hosts,          \* names of hosts
    Keys,           \* actors
    Owner(_, _),    \* Owner(table, key): the host that runs the key
    LateOrders,     \* TRUE: a host also obeys orders of streams that it has given up
    TwoStepBatches  \* TRUE: a batch is proposed first and commits later, as in the code; FALSE: in one step

VARIABLES
  \* @owner: server
  members,          \* the newest committed table, a set of names (replicated)
  version,          \* its number (replicated)
  epoch,            \* leader epoch (replicated)
  unseen,           \* inherited members that have not reconnected to the new leader
  leaving,          \* members to remove in the next batch
  stream,           \* number of the stream that the leader serves, 0 = none
  waiting,          \* hosts whose stream has not been served yet
  changed,          \* hosts that reported a change of types after their last unlock was sent
  batch,            \* proposed, uncommitted changes; empty without TwoStepBatches
  phase,            \* current phase, or "idle"
  acked,            \* hosts that acknowledged the current phase
  \* @owner: host
  up,               \* whether the process is running
  session,          \* the stream that the host uses, 0 = none
  locked,           \* new calls are held back
  lk,               \* highest version that the host was locked for
  installed,        \* version of its table, 0 = none
  table,            \* the table itself
  active,           \* every actor that it may be running (an upper bound)
  stale,            \* its last unlock may have seen other actor types than it has now
  \* @owner: network
  net,              \* net[h][s]: stream s of host h
  \* @owner: ghost
  took              \* the last order that each host took: <<stream, op, version>>

replicated == <<members, version, epoch>>
soft       == <<unseen, leaving, stream, waiting, changed, batch, phase, acked>>
hostVars   == <<up, session, locked, lk, installed, table, active, stale>>
vars       == <<replicated, soft, hostVars, net, took>>

Ops    == {"lock", "update", "unlock"}
Phases == Ops \cup {"idle"}

Hello == [op |-> "hello", v |-> 0]
Report == [op |-> "report", v |-> 0]
NewStream == [open |-> TRUE, down |-> <<>>, up |-> <<Hello>>]

(* Streams. A closed stream accepts no messages, but may deliver queued ones. *)
Closed(s)    == [s EXCEPT !.open = FALSE]
Dropped(s)   == [s EXCEPT !.open = FALSE, !.up = <<>>]      \* closed by the server
Abandoned(s) == [s EXCEPT !.open = FALSE, !.down = <<>>]    \* nobody is left to read
Sent(s, ms)  == IF s.open THEN [s EXCEPT !.down = @ \o ms] ELSE s
Answered(s, op, v) ==
    [s EXCEPT !.down = Tail(@),
              !.up = IF s.open THEN Append(@, [op |-> op, v |-> v]) ELSE @]
Ignored(s)   == [s EXCEPT !.down = Tail(@)]

Nothing == <<0, "none", 0>>

NoBatch == [join |-> {}, leave |-> {}]

Order(op, v, m) == [op |-> op, v |-> v, t |-> IF op = "update" THEN m ELSE {}]

Owned(h, t) == {k \in Keys : t # {} /\ Owner(t, k) = h}

Init ==
    /\ members = {} /\ version = 0 /\ epoch = 1
    /\ unseen = {} /\ leaving = {} /\ waiting = {} /\ batch = NoBatch /\ phase = "idle" /\ acked = {}
    /\ stream = [h \in Hosts |-> 0] /\ changed = {}
    /\ up = [h \in Hosts |-> FALSE] /\ session = [h \in Hosts |-> 0]
    /\ locked = [h \in Hosts |-> TRUE] /\ lk = [h \in Hosts |-> 0]
    /\ installed = [h \in Hosts |-> 0] /\ table = [h \in Hosts |-> {}]
    /\ active = [h \in Hosts |-> {}] /\ stale = [h \in Hosts |-> FALSE]
    /\ net = [h \in Hosts |-> <<>>]
    /\ took = [h \in Hosts |-> Nothing]

-----------------------------------------------------------------------------
(* The leader.                                                             *)

Attached     == {h \in Hosts : stream[h] # 0}
Participants == Attached \ waiting
Joining      == waiting \ members

SendTo(S, ms) ==
    net' = [h \in Hosts |-> IF h \in S
                            THEN [net[h] EXCEPT ![stream[h]] = Sent(@, ms)]
                            ELSE net[h]]

\* A host says hello on a new stream; the newest stream of a name replaces the older one.
\* @code: impl/callboard/core/dapr/barrier.py::BarrierNamespace._open
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: make properties ONLY=barrier (tests/properties/reference/barrier_walk.py)
\* @actor: server
Attach(h) ==
    \E s \in 1..Len(net[h]) :
    /\ s > stream[h]
    /\ net[h][s].up # <<>> /\ Head(net[h][s].up) = Hello
    /\ stream' = [stream EXCEPT ![h] = s]
    /\ waiting' = waiting \cup {h}
    /\ changed' = changed \ {h}
    /\ acked' = acked \ {h}
    /\ leaving' = leaving \ {h}
    /\ unseen' = unseen \ {h}
    /\ net' = [net EXCEPT ![h] = [i \in 1..Len(@) |->
                   IF i = s THEN [@[i] EXCEPT !.up = Tail(@)]
                   ELSE IF i = stream[h] THEN Dropped(@[i])
                   ELSE @[i]]]
    /\ UNCHANGED <<replicated, batch, phase, hostVars, took>>

\* The leader notices a broken stream.
\* @code: impl/callboard/core/dapr/barrier.py::BarrierNamespace._forget
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: make properties ONLY=barrier (tests/properties/reference/barrier_walk.py)
\* @actor: server
StreamEnds(h) ==
    /\ stream[h] # 0 /\ ~net[h][stream[h]].open
    /\ stream' = [stream EXCEPT ![h] = 0]
    /\ waiting' = waiting \ {h}
    /\ changed' = changed \ {h}
    /\ acked' = acked \ {h}
    /\ net' = [net EXCEPT ![h][stream[h]] = Dropped(@)]
    /\ UNCHANGED <<replicated, unseen, leaving, batch, phase, hostVars, took>>

\* Queue a disconnected member for removal, unless it is within the grace period.
\* @code: impl/callboard/core/dapr/barrier.py::BarrierNamespace._diff_member
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: make properties ONLY=barrier (tests/properties/reference/barrier_walk.py)
\* @actor: server
GiveUp(h) ==
    /\ h \in members \ leaving
    /\ stream[h] = 0
    /\ h \notin unseen
    /\ leaving' = leaving \cup {h}
    /\ UNCHANGED <<replicated, unseen, stream, waiting, changed, batch, phase, acked, hostVars, net, took>>

\* The new leader's grace period expires.
\* @code: impl/callboard/core/dapr/barrier.py::BarrierNamespace._expire
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: make properties ONLY=barrier (tests/properties/reference/barrier_walk.py)
\* @actor: server
GraceEnds ==
    /\ unseen # {}
    /\ unseen' = {}
    /\ UNCHANGED <<replicated, leaving, stream, waiting, changed, batch, phase, acked, hostVars, net, took>>

ComeUp   == [join |-> Joining, leave |-> leaving]
Ready    == IF TwoStepBatches THEN batch ELSE ComeUp
With(b)  == (members \ b.leave) \cup b.join

\* Propose all queued additions and removals. Later ones wait for the next batch.
\* @code: impl/callboard/core/dapr/barrier.py::BarrierNamespace._propose
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: make properties ONLY=barrier (tests/properties/reference/barrier_walk.py)
\* @actor: server
ProposeBatch ==
    /\ TwoStepBatches
    /\ phase = "idle" /\ batch = NoBatch
    /\ ComeUp # NoBatch
    /\ batch' = ComeUp
    /\ UNCHANGED <<replicated, unseen, leaving, stream, waiting, changed, phase, acked, hostVars, net, took>>

\* The proposal definitely failed, so its changes are queued again.
\* @code: impl/callboard/core/dapr/barrier.py::BarrierNamespace._on_batch_failed
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: make properties ONLY=barrier (tests/properties/reference/barrier_walk.py)
\* @actor: server
BatchFails ==
    /\ batch # NoBatch
    /\ batch' = NoBatch
    /\ UNCHANGED <<replicated, unseen, leaving, stream, waiting, changed, phase, acked, hostVars, net, took>>

\* A batch commits as one version, and a round starts for the hosts in that table.
\* @code: impl/callboard/core/dapr/barrier.py::BarrierNamespace._begin_round
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: make properties ONLY=barrier (tests/properties/reference/barrier_walk.py)
\* @actor: server
StartRound ==
    /\ phase = "idle"
    /\ Ready # NoBatch
    /\ members' = With(Ready)
    /\ version' = version + 1
    /\ leaving' = leaving \ Ready.leave
    /\ waiting' = waiting \ members'
    /\ batch' = NoBatch /\ acked' = {}
    /\ phase' = "lock"
    /\ SendTo(Attached \ waiting', <<Order("lock", version', members')>>)
    /\ UNCHANGED <<epoch, unseen, stream, changed, hostVars, took>>

\* Send a reconnected or changed member all three orders together, without blocking other hosts.
\* @code: impl/callboard/core/dapr/barrier.py::BarrierNamespace._push
\* @check: tla/check MCBarrierDissemination_Reconnect
\* @check: make properties ONLY=barrier (tests/properties/reference/barrier_walk.py)
\* @actor: server
Push(h) ==
    /\ phase = "idle"
    /\ h \in (waiting \cup changed) \cap members
    /\ h \notin batch.leave
    /\ waiting' = waiting \ {h}
    /\ changed' = changed \ {h}
    /\ SendTo({h}, <<Order("lock", version, members),
                     Order("update", version, members),
                     Order("unlock", version, members)>>)
    /\ UNCHANGED <<replicated, unseen, leaving, stream, batch, phase, acked, hostVars, took>>

\* A host reports the types that the table already lists. No batch follows, but it needs an unlock.
\* @code: impl/callboard/core/dapr/barrier.py::BarrierNamespace._on_message
\* @check: tla/check MCBarrierDissemination_Types
\* @check: make properties ONLY=barrier (tests/properties/reference/barrier_walk.py)
\* @actor: server
RecvReport(h) ==
    /\ stream[h] # 0
    /\ net[h][stream[h]].up # <<>> /\ Head(net[h][stream[h]].up) = Report
    /\ changed' = changed \cup {h}
    /\ net' = [net EXCEPT ![h][stream[h]].up = Tail(@)]
    /\ UNCHANGED <<replicated, unseen, leaving, stream, waiting, batch, phase, acked, hostVars, took>>

\* An acknowledgement counts only for the operation and the version that are being waited for.
\* @code: impl/callboard/core/dapr/barrier.py::BarrierNamespace._on_acknowledgement
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: make properties ONLY=barrier (tests/properties/reference/barrier_walk.py)
\* @actor: server
RecvAck(h) ==
    /\ stream[h] # 0
    /\ LET up1 == net[h][stream[h]].up IN
       /\ up1 # <<>> /\ Head(up1) # Report
       /\ acked' = IF /\ h \in Participants
                      /\ Head(up1).op = phase
                      /\ Head(up1).v = version
                   THEN acked \cup {h}
                   ELSE acked
    /\ net' = [net EXCEPT ![h][stream[h]].up = Tail(@)]
    /\ UNCHANGED <<replicated, unseen, leaving, stream, waiting, changed, batch, phase, hostVars, took>>

\* All participants have acknowledged: start the next phase or finish the round.
\* @code: impl/callboard/core/dapr/barrier.py::BarrierNamespace._advance_round
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: make properties ONLY=barrier (tests/properties/reference/barrier_walk.py)
\* @actor: server
Advance ==
    /\ phase # "idle"
    /\ Participants \subseteq acked
    /\ phase' = CASE phase = "lock" -> "update" [] phase = "update" -> "unlock" [] OTHER -> "idle"
    /\ acked' = {}
    /\ changed' = IF phase' = "unlock" THEN changed \ Participants ELSE changed
    /\ IF phase = "unlock"
       THEN net' = net
       ELSE SendTo(Participants, <<Order(phase', version, members)>>)
    /\ UNCHANGED <<replicated, unseen, leaving, stream, waiting, batch, hostVars, took>>

\* Close the streams that owe an acknowledgement. The round continues with the rest.
\* @code: impl/callboard/core/dapr/barrier.py::BarrierNamespace._expire
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: make properties ONLY=barrier (tests/properties/reference/barrier_walk.py)
\* @actor: server
RoundTimeout ==
    /\ phase # "idle"
    /\ LET silent == Participants \ acked IN
       /\ silent # {}
       /\ stream' = [h \in Hosts |-> IF h \in silent THEN 0 ELSE stream[h]]
       /\ changed' = changed \ silent
       /\ net' = [h \in Hosts |-> IF h \in silent
                                  THEN [net[h] EXCEPT ![stream[h]] = Dropped(@)]
                                  ELSE net[h]]
    /\ UNCHANGED <<replicated, unseen, leaving, waiting, batch, phase, acked, hostVars, took>>

\* A new leader keeps only the replicated members and version. An in-flight batch has either
\* committed by now or never will.
\* @code: impl/callboard/core/dapr/barrier.py::BarrierNamespace._start
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: make properties ONLY=barrier (tests/properties/reference/barrier_walk.py)
\* @actor: server
NewLeader ==
    /\ epoch' = epoch + 1
    /\ \/ UNCHANGED <<members, version>>
       \/ batch # NoBatch /\ members' = With(batch) /\ version' = version + 1
    /\ unseen' = members'
    /\ leaving' = {} /\ waiting' = {} /\ batch' = NoBatch /\ phase' = "idle" /\ acked' = {}
    /\ stream' = [h \in Hosts |-> 0] /\ changed' = {}
    /\ net' = [h \in Hosts |-> [s \in 1..Len(net[h]) |-> Dropped(net[h][s])]]
    /\ UNCHANGED <<hostVars, took>>

-----------------------------------------------------------------------------
(* The hosts.                                                              *)

\* A process starts as a new incarnation with no state.
\* @code: harness/traces/model_sidecar.py::ModelSidecar.handle
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: tests/harness/traces/test_traces.py::test_tlc_accepts_simulator_traces
\* @actor: host h
Start(h) ==
    /\ ~up[h]
    /\ up' = [up EXCEPT ![h] = TRUE]
    /\ UNCHANGED <<replicated, soft, session, locked, lk, installed, table, active, stale, net, took>>

\* The host opens a stream and says hello.
\* @code: harness/traces/model_sidecar.py::ModelSidecar.handle
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: tests/harness/traces/test_traces.py::test_tlc_accepts_simulator_traces
\* @actor: host h
Connect(h) ==
    /\ up[h] /\ session[h] = 0
    /\ session' = [session EXCEPT ![h] = Len(net[h]) + 1]
    /\ net' = [net EXCEPT ![h] = Append(@, NewStream)]
    /\ UNCHANGED <<replicated, soft, up, locked, lk, installed, table, active, stale, took>>

\* The host notices a broken stream. It blocks calls and stops its actors, but keeps its table.
\* @code: harness/traces/model_sidecar.py::ModelSidecar.handle
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: tests/harness/traces/test_traces.py::test_tlc_accepts_simulator_traces
\* @actor: host h
SessionEnds(h) ==
    /\ up[h] /\ session[h] # 0 /\ ~net[h][session[h]].open
    /\ session' = [session EXCEPT ![h] = 0]
    /\ locked' = [locked EXCEPT ![h] = TRUE]
    /\ active' = [active EXCEPT ![h] = {}]
    /\ net' = IF LateOrders THEN net ELSE [net EXCEPT ![h][session[h]] = Abandoned(@)]
    /\ UNCHANGED <<replicated, soft, up, lk, installed, table, stale, took>>

\* The streams that the host listens to.
Heard(h) == IF LateOrders THEN 1..Len(net[h]) ELSE {session[h]} \ {0}

\* Lock: hold back new calls, unless this very version is installed already.
\* @code: harness/traces/model_sidecar.py::ModelSidecar._apply_order
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: tests/harness/traces/test_traces.py::test_tlc_accepts_simulator_traces
\* @actor: host h
RecvLock(h) ==
    /\ up[h]
    /\ \E s \in Heard(h) :
       /\ net[h][s].down # <<>> /\ Head(net[h][s].down).op = "lock"
       /\ LET m == Head(net[h][s].down) IN
          /\ IF m.v >= lk[h]
             THEN /\ lk' = [lk EXCEPT ![h] = m.v]
                  /\ locked' = [locked EXCEPT ![h] = @ \/ m.v > installed[h]]
                  /\ net' = [net EXCEPT ![h][s] = Answered(@, "lock", m.v)]
             ELSE /\ net' = [net EXCEPT ![h][s] = Ignored(@)]
                  /\ UNCHANGED <<lk, locked>>
          /\ took' = [took EXCEPT ![h] = <<s, "lock", m.v>>]
    /\ UNCHANGED <<replicated, soft, up, session, installed, table, active, stale>>

\* Update: install the locked version, and stop actors that moved before acknowledging.
\* @code: harness/traces/model_sidecar.py::ModelSidecar._apply_order
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: tests/harness/traces/test_traces.py::test_tlc_accepts_simulator_traces
\* @actor: host h
RecvUpdate(h) ==
    /\ up[h]
    /\ \E s \in Heard(h) :
       /\ net[h][s].down # <<>> /\ Head(net[h][s].down).op = "update"
       /\ LET m == Head(net[h][s].down) IN
          /\ IF m.v = lk[h] /\ (m.v = installed[h] \/ locked[h])
             THEN /\ installed' = [installed EXCEPT ![h] = m.v]
                  /\ table' = [table EXCEPT ![h] = m.t]
                  /\ active' = [active EXCEPT ![h] = @ \cap Owned(h, m.t)]
                  /\ net' = [net EXCEPT ![h][s] = Answered(@, "update", m.v)]
             ELSE /\ net' = [net EXCEPT ![h][s] = Ignored(@)]
                  /\ UNCHANGED <<installed, table, active>>
          /\ took' = [took EXCEPT ![h] = <<s, "update", m.v>>]
    /\ UNCHANGED <<replicated, soft, up, session, locked, lk, stale>>

\* Unlock: resume serving if the order matches the installed table and no later lock arrived.
\* @code: harness/traces/model_sidecar.py::ModelSidecar._apply_order
\* @check: tla/check MCBarrierDissemination_TwoSteps
\* @check: tests/harness/traces/test_traces.py::test_tlc_accepts_simulator_traces
\* @actor: host h
RecvUnlock(h) ==
    /\ up[h]
    /\ \E s \in Heard(h) :
       /\ net[h][s].down # <<>> /\ Head(net[h][s].down).op = "unlock"
       /\ LET m == Head(net[h][s].down) IN
          /\ IF m.v = installed[h] /\ m.v = lk[h]
             THEN /\ locked' = [locked EXCEPT ![h] = FALSE]
                  /\ active' = [active EXCEPT ![h] = Owned(h, table[h])]
                  /\ stale' = [stale EXCEPT ![h] = FALSE]
                  /\ net' = [net EXCEPT ![h][s] = Answered(@, "unlock", m.v)]
             ELSE /\ net' = [net EXCEPT ![h][s] = Ignored(@)]
                  /\ UNCHANGED <<locked, active, stale>>
          /\ took' = [took EXCEPT ![h] = <<s, "unlock", m.v>>]
    /\ UNCHANGED <<replicated, soft, up, session, lk, installed, table>>

-----------------------------------------------------------------------------
(* The environment.                                                        *)

\* A process crashes, losing its state and breaking its streams.
\* @check: tla/check MCBarrierDissemination
\* @actor: environment
Crash(h) ==
    /\ up[h]
    /\ up' = [up EXCEPT ![h] = FALSE]
    /\ session' = [session EXCEPT ![h] = 0] /\ locked' = [locked EXCEPT ![h] = TRUE]
    /\ lk' = [lk EXCEPT ![h] = 0] /\ installed' = [installed EXCEPT ![h] = 0]
    /\ table' = [table EXCEPT ![h] = {}] /\ active' = [active EXCEPT ![h] = {}]
    /\ net' = [net EXCEPT ![h] = [s \in 1..Len(@) |-> Abandoned(@[s])]]
    /\ stale' = [stale EXCEPT ![h] = FALSE]
    /\ took' = [took EXCEPT ![h] = Nothing]
    /\ UNCHANGED <<replicated, soft>>

\* The application's actor types return to those in the table, before their absence was committed.
\* The host may have been unlocked meanwhile.
\* @check: tla/check MCBarrierDissemination_Types
\* @actor: environment
TypesReturn(h) ==
    /\ up[h] /\ session[h] # 0
    /\ stale' = [stale EXCEPT ![h] = TRUE]
    /\ net' = [net EXCEPT ![h][session[h]].up = IF net[h][session[h]].open THEN Append(@, Report) ELSE @]
    /\ UNCHANGED <<replicated, soft, up, session, locked, lk, installed, table, active, took>>

\* The network breaks a stream. Each end notices later, independently.
\* @actor: environment
Break(h) ==
    \E s \in 1..Len(net[h]) :
    /\ net[h][s].open
    /\ net' = [net EXCEPT ![h][s] = Closed(@)]
    /\ UNCHANGED <<replicated, soft, hostVars, took>>

-----------------------------------------------------------------------------
ServerStep(h) == Attach(h) \/ StreamEnds(h) \/ GiveUp(h) \/ Push(h) \/ RecvReport(h) \/ RecvAck(h)
HostStep(h)   == Start(h) \/ Connect(h) \/ SessionEnds(h)
                 \/ RecvLock(h) \/ RecvUpdate(h) \/ RecvUnlock(h)
Fault(h)      == Crash(h) \/ TypesReturn(h) \/ Break(h)

Next ==
    \/ \E h \in Hosts : ServerStep(h) \/ HostStep(h) \/ Fault(h)
    \/ GraceEnds \/ ProposeBatch \/ BatchFails \/ StartRound \/ Advance \/ RoundTimeout \/ NewLeader

Spec == Init /\ [][Next]_vars

(* Fairness: live processes take steps, intact streams deliver, keepalives *)
(* detect broken streams, and timers fire. Weak fairness suffices because  *)
(* none of these actions is repeatedly disabled. Start, Crash, Break,      *)
(* TypesReturn, NewLeader, GiveUp, ProposeBatch and BatchFails have no     *)
(* fairness, so the leader may never remove a dead host.                   *)
LeaderFair ==
    /\ \A h \in Hosts : WF_vars(Attach(h)) /\ WF_vars(StreamEnds(h)) /\ WF_vars(Push(h))
    /\ \A h \in Hosts : WF_vars(RecvReport(h)) /\ WF_vars(RecvAck(h))
    /\ WF_vars(GraceEnds) /\ WF_vars(StartRound) /\ WF_vars(Advance) /\ WF_vars(RoundTimeout)
HostFair(h) ==
    /\ WF_vars(Connect(h)) /\ WF_vars(SessionEnds(h))
    /\ WF_vars(RecvLock(h)) /\ WF_vars(RecvUpdate(h)) /\ WF_vars(RecvUnlock(h))

-----------------------------------------------------------------------------
(* Properties. Those marked (local) are specific to this module; see       *)
(* spec/README.md for the others.                                          *)

MessageOK(m) == m.op \in Ops /\ m.v \in Nat /\ m.t \subseteq Hosts
AckOK(m)     == m.op \in Ops \cup {"hello", "report"} /\ m.v \in Nat

TypeOK ==
    /\ members \subseteq Hosts /\ version \in Nat /\ epoch \in Nat
    /\ unseen \subseteq members /\ leaving \subseteq members \ unseen /\ waiting \subseteq Attached
    /\ phase \in Phases /\ acked \subseteq Participants /\ changed \subseteq Attached
    /\ batch.leave \subseteq members /\ batch.join \subseteq Hosts \ members
    /\ stream \in [Hosts -> Nat] /\ session \in [Hosts -> Nat]
    /\ up \in [Hosts -> BOOLEAN] /\ locked \in [Hosts -> BOOLEAN] /\ stale \in [Hosts -> BOOLEAN]
    /\ lk \in [Hosts -> Nat] /\ installed \in [Hosts -> Nat]
    /\ \A h \in Hosts :
       /\ table[h] \subseteq Hosts /\ active[h] \subseteq Keys
       /\ stream[h] <= Len(net[h]) /\ session[h] <= Len(net[h])
       /\ \A s \in 1..Len(net[h]) :
          /\ net[h][s].open \in BOOLEAN
          /\ \A i \in 1..Len(net[h][s].down) : MessageOK(net[h][s].down[i])
          /\ \A i \in 1..Len(net[h][s].up) : AckOK(net[h][s].up[i])

\* All tables with the same version are equal, whether committed, installed or in flight.
Updates(q) == {<<q[i].v, q[i].t>> : i \in {j \in 1..Len(q) : q[j].op = "update"}}
Tables ==
    {<<version, members>>}
    \cup {<<installed[h], table[h]>> : h \in Hosts}
    \cup UNION {UNION {Updates(net[h][s].down) : s \in 1..Len(net[h])} : h \in Hosts}
TableAgreement ==
    \A a, b \in Tables : (a[1] = b[1] /\ a[1] # 0) => a[2] = b[2]

TableMonotonic ==
    [][\A h \in Hosts : (up[h] /\ up'[h]) => installed'[h] >= installed[h]]_vars

\* Each stream delivers lock, update, unlock for one version, then for the same or a later one.
Follows(a, b) ==
    IF a[1] # b[1] \/ a[2] = "none"
    THEN b[2] = "lock"
    ELSE \/ a[2] = "lock"   /\ b[2] = "update" /\ b[3] = a[3]
         \/ a[2] = "update" /\ b[2] = "unlock" /\ b[3] = a[3]
         \/ a[2] = "unlock" /\ b[2] = "lock"   /\ b[3] >= a[3]
BarrierOrder ==
    [][\A h \in Hosts : (RecvLock(h) \/ RecvUpdate(h) \/ RecvUnlock(h)) => Follows(took[h], took'[h])]_vars

\* (local) Without a new version, only hosts that reconnected or changed their types are locked.
Locks(q) == Cardinality({i \in 1..Len(q) : q[i].op = "lock"})
PushIsLocal ==
    [][\A h \in Participants \ changed :
          version' = version => Locks(net'[h][stream[h]].down) <= Locks(net[h][stream[h]].down)]_vars

\* (local) Hosts whose streams are open at both ends never admit calls under different tables ...
Linked(h) == up[h] /\ session[h] # 0 /\ session[h] = stream[h]
ConnectedAgreement ==
    \A g, h \in Hosts :
       (Linked(g) /\ Linked(h) /\ ~locked[g] /\ ~locked[h]) => installed[g] = installed[h]

\* (local) ... and never run one actor twice.
ConnectedSingleActivation ==
    \A g, h \in Hosts : (g # h /\ Linked(g) /\ Linked(h)) => active[g] \cap active[h] = {}

\* Does NOT hold under this policy: a host that was cut off and has not noticed keeps serving.
SingleActivation ==
    \A g, h \in Hosts : g # h => active[g] \cap active[h] = {}

\* (local) The newest stream of a host replaces its older ones, never the other way round.
NewestStreamServed ==
    [][\A h \in Hosts : stream'[h] = 0 \/ stream'[h] >= stream[h]]_vars

\* (local) Every host with a stream is in the table or waiting to be added.
ServedOrWaiting == Attached \subseteq members \cup waiting

\* The version rises by one exactly when the table changes, even across leaders.
GenerationExact ==
    [][/\ version' \in {version, version + 1}
       /\ (version' = version) = (members' = members)]_vars

\* (local) The safety part of SlowHostIsolation: a timeout never closes an intact stream that owes no
\* acknowledgement ...
Owing == IF phase = "idle" THEN {} ELSE Participants \ acked
AnsweredIsKept ==
    [][\A h \in Attached \ Owing : (epoch' = epoch /\ net[h][stream[h]].open) => stream'[h] # 0]_vars
\* ... and does not change the round for the other hosts.
TimeoutIsLocal ==
    [][(\E h \in Hosts : stream[h] # 0 /\ stream'[h] = 0 /\ epoch' = epoch)
          => (phase' = phase /\ version' = version)]_vars

\* (local) A member is not removed during the grace period, unless it reconnected and was lost again.
GraceKept == [][(unseen \cap unseen') \subseteq members']_vars

(* Liveness (see LIVEBarrierDissemination for the bounds).                 *)
InStep(h) == /\ h \in members /\ Linked(h) /\ ~locked[h] /\ ~stale[h]
             /\ installed[h] = version /\ table[h] = members
Convergence == <>[](\A h \in Hosts : up[h] => InStep(h))
\* Every round ends, even if a host is silent.
RoundsEnd == (phase # "idle") ~> (phase = "idle")
\* Eventually no actor is duplicated, and none is missing if all members are alive.
Running(k) == Cardinality({h \in Hosts : k \in active[h]})
ExactlyOneAfterHeal ==
    <>[](\A k \in Keys :
            /\ Running(k) <= 1
            /\ (members # {} /\ \A h \in members : up[h]) => Running(k) = 1)
=============================================================================
