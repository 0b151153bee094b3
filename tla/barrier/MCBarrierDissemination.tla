---------------------- MODULE MCBarrierDissemination ----------------------
(* Bounds for BarrierDissemination.  MaxStreams bounds the streams of each   *)
(* host, MaxTotal those of all hosts, MaxVersion the versions, and MaxEpoch  *)
(* the leaders.  A config can switch off crashes and timeouts.               *)
EXTENDS BarrierDissemination, TLC

CONSTANTS MaxStreams, MaxTotal, MaxVersion, MaxEpoch,
          Steady       \* hosts whose streams never break

ASSUME Hosts \subseteq Nat

\* The configs of LIVEBarrierDissemination set this. They bound faults differently.
Liveness == FALSE

\* Reject bounds that the model cannot use, so that no run seems to cover more than it does.
ASSUME Assert(\A j, k \in Keys : j = k \/ \E n \in 1..Cardinality(Hosts) : j % n # k % n,
              "Keys: two keys have the same owner in every table. Add Hosts.")
ASSUME Assert(Liveness \/ Cardinality(Hosts) <= MaxTotal,
              "Hosts: each host needs a stream. Raise MaxTotal.")
ASSUME Assert(Liveness \/ MaxStreams <= MaxTotal,
              "MaxStreams: MaxTotal bounds the streams of all hosts together. Raise it too.")
ASSUME Assert(Liveness \/ MaxTotal <= Cardinality(Hosts) * MaxStreams,
              "MaxTotal: MaxStreams bounds the streams of each host. Raise it too, or add Hosts.")
ASSUME Assert(Liveness \/ MaxVersion <= 2 * MaxTotal,
              "MaxVersion: each stream causes at most a join and a removal. Raise MaxStreams and MaxTotal.")

\* the (k mod n)-th smallest name of the table runs key k
MCOwner(t, k) ==
    CHOOSE h \in t : Cardinality({g \in t : g < h}) = k % Cardinality(t)

B == INSTANCE BarrierDissemination WITH Owner <- MCOwner

RECURSIVE Total(_)
Total(S) == IF S = {} THEN 0
            ELSE LET h == CHOOSE g \in S : TRUE IN Len(net[h]) + Total(S \ {h})

MCConnect(h) == Len(net[h]) < MaxStreams /\ Total(Hosts) < MaxTotal /\ B!Connect(h)
MCBreak(h) == h \notin Steady /\ B!Break(h)
\* Types return once between two unlocks, with at most one message in flight. This keeps the queues short.
MCTypesReturn(h) ==
    /\ ~stale[h]
    /\ \A s \in 1..Len(net[h]) : Len(net[h][s].up) + Len(net[h][s].down) <= 1
    /\ B!TypesReturn(h)
MCStartRound == version < MaxVersion /\ B!StartRound
MCProposeBatch == version < MaxVersion /\ B!ProposeBatch

\* Overrides that disable faults.
Off           == FALSE
MCNoCrash(h)  == Off /\ B!Crash(h)
MCNoChange(h) == Off /\ B!TypesReturn(h)
MCNoGiveUp(h) == Off /\ B!GiveUp(h)
MCNoTimeout   == Off /\ B!RoundTimeout
MCNoGraceEnds == Off /\ B!GraceEnds

MCNewLeader  == epoch < MaxEpoch /\ B!NewLeader

-----------------------------------------------------------------------------
(* For a config without faults: a change of leader removes nobody. *)
MembersStay == [][members \subseteq members']_vars

-----------------------------------------------------------------------------
(* Reachability checks. Each negates a state that a config expects TLC to    *)
(* find.                                                                     *)

\* Two hosts serve from different tables while one is disconnected.
NeverServesBehind ==
    \A g, h \in Hosts : (~locked[g] /\ ~locked[h]) => installed[g] = installed[h]
\* A round reaches its last phase after a member was disconnected.
NeverRoundWithoutSilent ==
    ~(phase = "unlock" /\ Participants # {} /\ \E h \in members : stream[h] = 0)
\* An addition and a removal wait behind one round.
NeverBatchBehindRound == ~(phase # "idle" /\ Joining # {} /\ leaving # {})
\* All hosts converge under a new leader without a new version.
NeverNewLeaderSameTable ==
    ~(epoch = 2 /\ version = Cardinality(Hosts) /\ members = Hosts /\ \A h \in Hosts : session[h] = 2 /\ InStep(h))
\* A push is acknowledged during a later round.
NeverAckOfPush ==
    ~(phase = "lock" /\ \E h \in Participants \ acked :
        net[h][stream[h]].up # <<>> /\ Head(net[h][stream[h]].up).v < version)
\* All hosts converge on version 3.
NeverThirdVersion == ~(version = 3 /\ members # {} /\ \A h \in members : InStep(h))
\* A host connects between a batch's proposal and its commit, and the round runs without it.
NeverCameMeanwhile == ~(phase = "unlock" /\ Participants # {} /\ Attached \cap Joining # {} /\ members \subseteq Attached)
\* A lock is still queued on an abandoned stream after its host has resumed serving.
NeverLateOrder ==
    ~(\E h \in Hosts : /\ ~locked[h] /\ session[h] = 2
                       /\ net[h][1].down # <<>> /\ Head(net[h][1].down).op = "lock")

-----------------------------------------------------------------------------
(* Simulation with larger bounds. Faults are rare so that rounds can finish. *)
Rarely(percent) == RandomElement(1..100) <= percent

SIMCrash(h)      == Rarely(2) /\ B!Crash(h)
SIMBreak(h)      == Rarely(5) /\ B!Break(h)
SIMChange(h)     == Rarely(5) /\ B!TypesReturn(h)
SIMGiveUp(h)     == Rarely(20) /\ B!GiveUp(h)
SIMRoundTimeout  == Rarely(5) /\ B!RoundTimeout
SIMNewLeader     == Rarely(2) /\ B!NewLeader
=============================================================================
