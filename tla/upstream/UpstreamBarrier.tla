--------------------------- MODULE UpstreamBarrier ---------------------------
(***************************************************************************)
(* What Dapr's placement does today (1.17 and 1.18), for comparison.       *)
(*                                                                         *)
(* The leader keeps members only in memory, and consensus is used only for *)
(* elections. A new leader starts with no members at version 0, and adds   *)
(* hosts as they connect. A report that changes a host's types starts a    *)
(* round immediately, even mid-round (compressed rounds), so a stream may  *)
(* get two locks in a row. A host that has not noticed its disconnection   *)
(* keeps serving.                                                          *)
(*                                                                         *)
(* Modelled: reports, orders and acknowledgements over streams; streams    *)
(* whose two ends notice a break at different times; a host that changes   *)
(* what it reports; the round timeout that closes silent streams and starts a *)
(* new round; a new leader.                                                *)
(*                                                                         *)
(* Not modelled: additions and removals that wait behind a round, the coalesce *)
(* window, hosts without actor types, hosts of 1.16, crashes (a host that  *)
(* reconnects has lost its actors all the same), the host's own timers.    *)
(* So the model has behaviours that Dapr lacks, such as a join in the      *)
(* middle of a round.  The configs of counterexamples exclude that join.   *)
(*                                                                         *)
(* callboard does not implement this module. Its counterpart is            *)
(* BarrierDissemination.                                                   *)
(***************************************************************************)
EXTENDS Naturals, FiniteSets, Sequences

CONSTANTS
    Hosts,          \* names of hosts
    Keys,           \* actors
    Owner(_, _)     \* Owner(table, key): the host that runs the key

VARIABLES
  \* @owner: server
  members,          \* hosts known to the leader, in its memory
  version,          \* version of the last round, counted by this leader
  phase,            \* current phase, or "idle"
  stream,           \* number of the stream that the leader serves, 0 = none
  acked,            \* hosts that acknowledged the current phase
  lastLock,         \* version of the last lock sent on the host's stream
  \* @owner: host
  session,          \* the stream that the host uses, 0 = none
  locks,            \* 0 = admits calls if it has a table, 1 = locked
  installed,        \* version of its table, 0 = none
  table,            \* the table itself
  active,           \* every actor that it may be running (an upper bound)
  \* @owner: network
  net,              \* net[h][s]: stream s of host h
  \* @owner: ghost
  took,             \* the last order that each host took: <<stream, op, version>>
  epoch             \* how many leaders there have been

leader   == <<members, version, phase, stream, acked, lastLock>>
hostVars == <<session, locks, installed, table, active>>
vars     == <<leader, hostVars, net, took, epoch>>

Nothing   == <<0, "none", 0>>
ReportMsg == [op |-> "report", v |-> 0]
NewStream == [open |-> TRUE, down |-> <<>>, up |-> <<ReportMsg>>]

Dropped(s)   == [s EXCEPT !.open = FALSE, !.up = <<>>]
Abandoned(s) == [s EXCEPT !.open = FALSE, !.down = <<>>]
Sent(s, m)   == IF s.open THEN [s EXCEPT !.down = Append(@, m)] ELSE s
Answered(s, op, v) ==
    [s EXCEPT !.down = Tail(@),
              !.up = IF s.open THEN Append(@, [op |-> op, v |-> v]) ELSE @]
Ignored(s)   == [s EXCEPT !.down = Tail(@)]

Order(op, v, m) == [op |-> op, v |-> v, t |-> IF op = "update" THEN m ELSE {}]
Owned(h, t)     == {k \in Keys : t # {} /\ Owner(t, k) = h}

Init ==
    /\ members = {} /\ version = 0 /\ phase = "idle" /\ acked = {} /\ epoch = 1
    /\ stream = [h \in Hosts |-> 0] /\ lastLock = [h \in Hosts |-> 0]
    /\ session = [h \in Hosts |-> 0] /\ locks = [h \in Hosts |-> 1]
    /\ installed = [h \in Hosts |-> 0] /\ table = [h \in Hosts |-> {}]
    /\ active = [h \in Hosts |-> {}]
    /\ net = [h \in Hosts |-> <<>>]
    /\ took = [h \in Hosts |-> Nothing]

-----------------------------------------------------------------------------
(* The leader.                                                             *)

\* Start a round on the streams `str', abandoning any current one. `wire' is the network state.
NewRound(str, wire) ==
    /\ version' = version + 1
    /\ phase' = "lock"
    /\ acked' = {}
    /\ lastLock' = [g \in Hosts |-> IF str[g] # 0 THEN version + 1 ELSE 0]
    /\ net' = [g \in Hosts |-> IF str[g] # 0
                               THEN [wire[g] EXCEPT ![str[g]] = Sent(@, Order("lock", version + 1, {}))]
                               ELSE wire[g]]

\* A stream's first report adds a member and starts a round.
\* @actor: server
Join(h) ==
    LET s == Len(net[h]) IN
    /\ s > stream[h]
    /\ net[h][s].up # <<>> /\ Head(net[h][s].up) = ReportMsg
    /\ members' = members \cup {h}
    /\ stream' = [stream EXCEPT ![h] = s]
    /\ NewRound([stream EXCEPT ![h] = s],
                [net EXCEPT ![h] = [i \in 1..Len(@) |->
                     IF i = s THEN [@[i] EXCEPT !.up = Tail(@)]
                     ELSE IF i = stream[h] THEN Dropped(@[i]) ELSE @[i]]])
    /\ UNCHANGED <<hostVars, took, epoch>>

\* A closed stream removes its member and starts a round.
\* @actor: server
StreamEnds(h) ==
    /\ stream[h] # 0 /\ ~net[h][stream[h]].open
    /\ members' = members \ {h}
    /\ stream' = [stream EXCEPT ![h] = 0]
    /\ NewRound([stream EXCEPT ![h] = 0], [net EXCEPT ![h][stream[h]] = Dropped(@)])
    /\ UNCHANGED <<hostVars, took, epoch>>

\* A later report changes the host's types and starts a round.
\* @actor: server
RecvChange(h) ==
    /\ stream[h] # 0
    /\ LET q == net[h][stream[h]].up IN q # <<>> /\ Head(q) = ReportMsg
    /\ NewRound(stream, [net EXCEPT ![h][stream[h]].up = Tail(@)])
    /\ UNCHANGED <<members, stream, hostVars, took, epoch>>

\* An acknowledgement of the current version counts, whatever the phase; older ones are ignored.
\* @actor: server
RecvAck(h) ==
    /\ stream[h] # 0
    /\ LET q == net[h][stream[h]].up IN
       /\ q # <<>> /\ Head(q) # ReportMsg
       /\ acked' = IF Head(q).v >= version /\ phase # "idle" THEN acked \cup {h} ELSE acked
    /\ net' = [net EXCEPT ![h][stream[h]].up = Tail(@)]
    /\ UNCHANGED <<members, version, phase, stream, lastLock, hostVars, took, epoch>>

\* All streams have acknowledged: start the next phase or finish the round.
\* @actor: server
Advance ==
    /\ phase # "idle"
    /\ {h \in Hosts : stream[h] # 0} \subseteq acked
    /\ phase' = CASE phase = "lock" -> "update" [] phase = "update" -> "unlock" [] OTHER -> "idle"
    /\ acked' = {}
    /\ net' = [h \in Hosts |->
                  IF phase # "unlock" /\ stream[h] # 0 /\ lastLock[h] = version
                  THEN [net[h] EXCEPT ![stream[h]] = Sent(@, Order(phase', version, members))]
                  ELSE net[h]]
    /\ UNCHANGED <<members, version, stream, lastLock, hostVars, took, epoch>>

\* Close silent streams, remove their members, and start a new round for the rest.
\* @actor: server
RoundTimeout ==
    /\ phase # "idle"
    /\ LET silent == {h \in Hosts : stream[h] # 0} \ acked
           rest   == [h \in Hosts |-> IF h \in silent THEN 0 ELSE stream[h]] IN
       /\ silent # {}
       /\ members' = members \ silent
       /\ stream' = rest
       /\ NewRound(rest, [h \in Hosts |-> IF h \in silent
                                          THEN [net[h] EXCEPT ![stream[h]] = Dropped(@)]
                                          ELSE net[h]])
    /\ UNCHANGED <<hostVars, took, epoch>>

\* A new leader starts with no members, at version 0.
\* @actor: server
NewLeader ==
    /\ epoch' = epoch + 1
    /\ members' = {} /\ version' = 0 /\ phase' = "idle" /\ acked' = {}
    /\ stream' = [h \in Hosts |-> 0] /\ lastLock' = [h \in Hosts |-> 0]
    /\ net' = [h \in Hosts |-> [s \in 1..Len(net[h]) |-> Dropped(net[h][s])]]
    /\ UNCHANGED <<hostVars, took>>

-----------------------------------------------------------------------------
(* The hosts.                                                              *)

\* The host opens a stream and reports on it.
\* @actor: host h
Connect(h) ==
    /\ session[h] = 0
    /\ session' = [session EXCEPT ![h] = Len(net[h]) + 1]
    /\ net' = [net EXCEPT ![h] = Append(@, NewStream)]
    /\ UNCHANGED <<leader, locks, installed, table, active, took, epoch>>

\* The host learns that its stream ended: it stops all its actors and holds back calls.
\* @actor: host h
SessionEnds(h) ==
    /\ session[h] # 0 /\ ~net[h][session[h]].open
    /\ session' = [session EXCEPT ![h] = 0]
    /\ locks' = [locks EXCEPT ![h] = 1]
    /\ active' = [active EXCEPT ![h] = {}]
    /\ net' = [net EXCEPT ![h][session[h]] = Abandoned(@)]
    /\ UNCHANGED <<leader, installed, table, took, epoch>>

\* The host's set of actor types changes: it reports again.
\* @actor: host h
Change(h) ==
    /\ session[h] # 0 /\ net[h][session[h]].open
    /\ net' = [net EXCEPT ![h][session[h]].up = Append(@, ReportMsg)]
    /\ UNCHANGED <<leader, hostVars, took, epoch>>

Orders(h) == net[h][session[h]].down

\* The host holds back new calls, and acknowledges.
\* @actor: host h
RecvLock(h) ==
    /\ session[h] # 0 /\ Orders(h) # <<>> /\ Head(Orders(h)).op = "lock"
    /\ locks' = [locks EXCEPT ![h] = 1]
    /\ net' = [net EXCEPT ![h][session[h]] = Answered(@, "lock", Head(Orders(h)).v)]
    /\ took' = [took EXCEPT ![h] = <<session[h], "lock", Head(Orders(h)).v>>]
    /\ UNCHANGED <<leader, session, installed, table, active, epoch>>

\* The host installs the table, stops the actors that moved away, and acknowledges.
\* @actor: host h
RecvUpdate(h) ==
    /\ session[h] # 0 /\ Orders(h) # <<>> /\ Head(Orders(h)).op = "update"
    /\ LET m == Head(Orders(h)) IN
       /\ installed' = [installed EXCEPT ![h] = m.v]
       /\ table' = [table EXCEPT ![h] = m.t]
       /\ active' = [active EXCEPT ![h] = @ \cap Owned(h, m.t)]
       /\ net' = [net EXCEPT ![h][session[h]] = Answered(@, "update", m.v)]
       /\ took' = [took EXCEPT ![h] = <<session[h], "update", m.v>>]
    /\ UNCHANGED <<leader, session, locks, epoch>>

\* Obeyed only after an update of the same version.
\* @actor: host h
RecvUnlock(h) ==
    /\ session[h] # 0 /\ Orders(h) # <<>> /\ Head(Orders(h)).op = "unlock"
    /\ LET m == Head(Orders(h)) IN
       /\ IF m.v = installed[h]
          THEN /\ locks' = [locks EXCEPT ![h] = 0]
               /\ active' = [active EXCEPT ![h] = Owned(h, table[h])]
               /\ net' = [net EXCEPT ![h][session[h]] = Answered(@, "unlock", m.v)]
          ELSE /\ net' = [net EXCEPT ![h][session[h]] = Ignored(@)]
               /\ UNCHANGED <<locks, active>>
       /\ took' = [took EXCEPT ![h] = <<session[h], "unlock", m.v>>]
    /\ UNCHANGED <<leader, session, installed, table, epoch>>

-----------------------------------------------------------------------------
\* The network breaks a stream. Each end notices later, independently.
\* @actor: environment
Break(h) ==
    \E s \in 1..Len(net[h]) :
    /\ net[h][s].open
    /\ net' = [net EXCEPT ![h][s].open = FALSE]
    /\ UNCHANGED <<leader, hostVars, took, epoch>>

Next ==
    \/ \E h \in Hosts : \/ Join(h) \/ StreamEnds(h) \/ RecvChange(h) \/ RecvAck(h)
                        \/ Connect(h) \/ SessionEnds(h) \/ Change(h)
                        \/ RecvLock(h) \/ RecvUpdate(h) \/ RecvUnlock(h)
                        \/ Break(h)
    \/ Advance \/ RoundTimeout \/ NewLeader

Spec == Init /\ [][Next]_vars

(* The same fairness as in BarrierDissemination. *)
Fairness ==
    /\ \A h \in Hosts : /\ WF_vars(Join(h)) /\ WF_vars(StreamEnds(h)) /\ WF_vars(RecvChange(h)) /\ WF_vars(RecvAck(h))
                        /\ WF_vars(Connect(h)) /\ WF_vars(SessionEnds(h))
                        /\ WF_vars(RecvLock(h)) /\ WF_vars(RecvUpdate(h)) /\ WF_vars(RecvUnlock(h))
    /\ WF_vars(Advance) /\ WF_vars(RoundTimeout)

-----------------------------------------------------------------------------
(* What holds ...                                                          *)

TypeOK ==
    /\ members \subseteq Hosts /\ version \in Nat /\ phase \in {"idle", "lock", "update", "unlock"}
    /\ acked \subseteq Hosts
    /\ \A h \in Hosts :
       /\ stream[h] <= Len(net[h]) /\ session[h] <= Len(net[h])
       /\ locks[h] \in Nat /\ installed[h] \in Nat /\ lastLock[h] <= version
       /\ table[h] \subseteq Hosts /\ active[h] \subseteq Keys

\* Under one leader, the barrier works among hosts whose streams are open at both ends.
Linked(h) == session[h] # 0 /\ session[h] = stream[h]
Admits(h) == locks[h] = 0 /\ installed[h] # 0
ConnectedAgreement ==
    \A g, h \in Hosts :
       (Linked(g) /\ Linked(h) /\ Admits(g) /\ Admits(h)) => installed[g] = installed[h]
ConnectedSingleActivation ==
    \A g, h \in Hosts : (g # h /\ Linked(g) /\ Linked(h)) => active[g] \cap active[h] = {}

\* A host installs only what it was locked for: no update without its lock.
UpdateAfterLock ==
    [][\A h \in Hosts : (took'[h] # took[h] /\ took'[h][2] = "update")
                           => took[h] = <<took'[h][1], "lock", took'[h][3]>>]_vars

\* Every connected host eventually serves from the newest table.
InStep(h) == h \in members /\ Linked(h) /\ locks[h] = 0 /\ installed[h] = version
Convergence == <>[](\A h \in Hosts : InStep(h))

(* ... and what does not: each has a config that must find the violation.  *)
SingleActivation ==
    \A g, h \in Hosts : g # h => active[g] \cap active[h] = {}

TableMonotonic == [][\A h \in Hosts : installed'[h] >= installed[h]]_vars

TableAgreement ==
    \A g, h \in Hosts : (installed[g] = installed[h] /\ installed[g] # 0) => table[g] = table[h]

GenerationExact == [][version' \in {version, version + 1}]_vars

Follows(a, b) ==
    IF a[1] # b[1] \/ a[2] = "none"
    THEN b[2] = "lock"
    ELSE \/ a[2] = "lock"   /\ b[2] = "update" /\ b[3] = a[3]
         \/ a[2] = "update" /\ b[2] = "unlock" /\ b[3] = a[3]
         \/ a[2] = "unlock" /\ b[2] = "lock"   /\ b[3] > a[3]
BarrierOrder ==
    [][\A h \in Hosts : took'[h] # took[h] => Follows(took[h], took'[h])]_vars
=============================================================================
