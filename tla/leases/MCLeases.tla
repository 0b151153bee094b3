------------------------------ MODULE MCLeases ------------------------------
(* Bounds for exhaustive checking. Real time is unbounded: the view replaces *)
(* clock readings with ages, capped where they stop mattering.               *)
EXTENDS Leases, TLC

CONSTANTS MaxRenewals, MaxEpoch,
          Turns, Deregistrations      \* whether turns run, and whether hosts may deregister

\* Reject bounds that the model cannot use, so that no run seems to cover more than it does.
ASSUME Assert(Cardinality(Replicas) <= MaxEpoch,
              "Replicas: a replica acts only as the leader of an epoch. Raise MaxEpoch.")
ASSUME Assert(Turns \/ (Drain = 0 /\ (Margin - 1) * Unit < Fast),
              "Drain, Margin: they affect only turns. Set Turns = TRUE.")

\* Which replica leads first makes no difference.
FirstReplica == CHOOSE r \in Replicas : \A q \in Replicas : r <= q

MCSendRenewal(h) == Len(sentAt[h]) < MaxRenewals /\ SendRenewal(h)
MCStartEpoch(r) ==
    /\ epoch < MaxEpoch
    /\ (epoch = 0 => r = FirstReplica)
    /\ StartEpoch(r)
MCDeregister(h) == Deregistrations /\ Deregister(h)
MCAdmit(h) == Turns /\ Admit(h)
MCNext ==
    \/ Tick
    \/ \E h \in Hosts :
           \/ MCSendRenewal(h) \/ RecvReply(h) \/ MCDeregister(h)
           \/ MCAdmit(h) \/ Cancel(h) \/ Effect(h) \/ EndTurn(h)
    \/ \E r \in Replicas :
           \/ MCStartEpoch(r) \/ StepDown(r) \/ ProposeRound(r) \/ ConfirmRound(r) \/ EndRound(r)
    \/ \E r \in Replicas, h \in Hosts :
           \/ SendReply(r, h) \/ CommitRemoval(r, h) \/ RecvDeregistration(r, h) \/ RemoveTombstone(r, h)

MCSpec == Init /\ [][MCNext]_vars

\* Waits and rates that the rules forbid, for the configs that must fail.
UnitShort == RoundedUp
RateIgnored == Lease + 1
TooFast == Slow..(Fast + 1)
IsPaused == 0..Fast

-----------------------------------------------------------------------------
(* Reachability checks. TLC must violate each of these invariants. *)

\* A deposed leader answers a round that was confirmed while it led.
NeverAnsweredByDeposed ==
    [][\A r \in Replicas, h \in Hosts : SendReply(r, h) => leads[r] = epoch]_vars
\* Two leaders, one of them deposed, both have waited long enough for a host.
NeverGoneInTwoEpochs ==
    ~\E r, q \in Replicas, h \in Hosts : leads[r] # leads[q] /\ Gone(r, h) /\ Gone(q, h)
\* A reply extends a lease that has not run out.
NeverRenewedTwice == [][\A h \in Hosts : LeaseValid(h) => base'[h] = base[h]]_vars
\* A host paused during a turn until its lease expired.
NeverPausedPastExpiry == ~\E h \in Hosts : turn[h].state = "running" /\ ~LeaseValid(h)
\* A host deregisters well before the wait is over.
NeverGoneByDeregistration == ~\E r \in Replicas, h \in Hosts : Gone(r, h) /\ ~WaitIsOver(r, h)

-----------------------------------------------------------------------------
(* The view.                                                                 *)
Least(a, b) == IF a < b THEN a ELSE b
Age(now, then, cap) == IF then = None THEN None ELSE Least(now - then, cap)

HostView(h) ==
    <<hostClock[h] % Unit,
      [n \in 1..Len(sentAt[h]) |-> Age(HostNow(h), sentAt[h][n], Lease)],
      Age(HostNow(h), base[h], Lease),
      stopped[h],
      IF turn[h].state = "none" THEN <<>> ELSE <<turn[h].state, Age(HostNow(h), turn[h].since, Drain + 1)>>,
      paused[h]>>

ReplicaView(r) ==
    IF leads[r] = 0 THEN <<replicaClock[r] % Unit>>
    ELSE <<replicaClock[r] % Unit, leads[r],
           [h \in Hosts |-> Age(ReplicaNow(r), Later(epochBegan[r], lastReply[r][h]), SafeWait)],
           round[r], removed[r], deregistrations[r]>>

\* Omit superseded renewals and their replies.
Useful(m) ==
    CASE m.kind = "renewal" -> (HostNow(m.from) - sentAt[m.from][m.number] < Lease /\ ~stopped[m.from])
      [] m.kind = "reply" -> /\ HostNow(m.to) - sentAt[m.to][m.number] < Lease
                             /\ (base[m.to] = None \/ base[m.to] < sentAt[m.to][m.number])
                             /\ ~stopped[m.to]
      [] OTHER -> TRUE

\* Bounds the clocks in configs without the view.
TimeEnds == \A h \in Hosts : HostNow(h) < 3 * Lease

View == <<[h \in Hosts |-> HostView(h)], [r \in Replicas |-> ReplicaView(r)], epoch, out, declaredGone,
          {m \in msgs : Useful(m)}>>
=============================================================================
