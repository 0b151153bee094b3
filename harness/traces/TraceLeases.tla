---------------------------- MODULE TraceLeases ----------------------------
\* Validates traces against Leases; see TraceExclusiveHandoff for the format.
\*
\* A trace covers one incarnation and all epochs. Each epoch is modeled as a
\* separate replica with its own clock. A Tick line stands for n time steps,
\* in which each clock advances at its own bounded rate. README.md describes
\* the projection.
EXTENDS Leases, TraceData

TraceReplicas == 1..Epochs
H == 1

Shown == Clocks[traceNumber]
HostRate == Shown.hostRate
ReplicaRate(r) == IF r \in DOMAIN Shown.rates THEN Shown.rates[r] ELSE Slow

TraceInit ==
    /\ hostClock = [h \in Hosts |-> Shown.host]
    /\ replicaClock = [r \in Replicas |-> IF r \in DOMAIN Shown.starts THEN Shown.starts[r] ELSE 0]
    /\ sentAt = [h \in Hosts |-> <<>>]
    /\ base = [h \in Hosts |-> None]
    /\ stopped = [h \in Hosts |-> FALSE]
    /\ turn = [h \in Hosts |-> NoTurn]
    /\ leads = [r \in Replicas |-> 0]
    /\ epochBegan = [r \in Replicas |-> 0]
    /\ round = [r \in Replicas |-> NoRound]
    /\ lastReply = [r \in Replicas |-> [h \in Hosts |-> None]]
    /\ removed = [r \in Replicas |-> {}]
    /\ deregistrations = [r \in Replicas |-> {}]
    /\ epoch = 0
    /\ out = {}
    /\ declaredGone = {}
    /\ msgs = {}
    /\ paused = [h \in Hosts |-> FALSE]

-----------------------------------------------------------------------------
By(name) == Is(name) /\ Line.r \in Replicas

\* n Tick steps, with each clock at its own rate.
Ticks(n) ==
    /\ n > 0
    /\ HostRate \in HostGain
    /\ \A r \in Replicas : ReplicaRate(r) \in ReplicaGain
    /\ hostClock' = [h \in Hosts |-> hostClock[h] + n * HostRate]
    /\ replicaClock' = [r \in Replicas |-> replicaClock[r] + n * ReplicaRate(r)]
    /\ paused' = [h \in Hosts |->
                    \/ paused[h]
                    \/ /\ turn[h].state = "running"
                       /\ Reading(hostClock[h] + (n - 1) * HostRate) - base[h] >= Lease - Margin]
    /\ UNCHANGED <<sentAt, base, stopped, turn, leads, epochBegan, round, lastReply, removed,
                   deregistrations, logVars, msgs>>

HostReads == HostNow(H) = Line.now
ReplicaReads(r) == ReplicaNow(r) = Line.now

Host ==
    \/ Is("SendRenewal") /\ SendRenewal(H) /\ HostReads /\ Len(sentAt'[H]) = Line.k
    \/ /\ Is("RecvReply") /\ Line.k \in DOMAIN sentAt[H]
       /\ RecvReply(H) /\ HostReads /\ base'[H] = sentAt[H][Line.k] /\ base'[H] = Line.b
    \/ Is("Admit") /\ Admit(H) /\ HostReads
    \/ Is("Cancel") /\ Cancel(H) /\ HostReads /\ HostNow(H) - turn[H].since > Drain
    \/ Is("Effect") /\ Effect(H) /\ HostReads
    \/ Is("EndTurn") /\ EndTurn(H)
    \/ Is("Deregister") /\ Deregister(H)

Replica ==
    \/ By("StartEpoch") /\ StartEpoch(Line.r) /\ ReplicaReads(Line.r) /\ epoch' = Line.e
    \/ By("ProposeRound") /\ <<H, Line.k>> \in Renewals /\ ProposeRoundOf(Line.r, {<<H, Line.k>>})
    \/ By("ConfirmRound") /\ ConfirmRound(Line.r)
    \/ By("SendReply") /\ SendReply(Line.r, H) /\ ReplicaReads(Line.r) /\ Reply(H, Line.k) \in msgs'
    \/ By("EndRound") /\ EndRound(Line.r)
    \/ By("StepDown") /\ StepDown(Line.r)
    \/ By("CommitRemoval") /\ CommitRemoval(Line.r, H)
    \/ By("RecvDeregistration") /\ RecvDeregistration(Line.r, H)
    \/ By("RemoveTombstone") /\ RemoveTombstone(Line.r, H) /\ ReplicaReads(Line.r)
    \/ By("SaysGone") /\ Gone(Line.r, H) /\ ReplicaReads(Line.r) /\ UNCHANGED vars

TraceStep == Host \/ Replica \/ (Is("Tick") /\ Ticks(Line.n))
=============================================================================
