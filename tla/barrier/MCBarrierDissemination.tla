---------------------- MODULE MCBarrierDissemination ----------------------
(* Bounds for BarrierDissemination.  MaxStreams bounds the streams of each   *)
(* host, MaxTotal those of all hosts, MaxVersion the versions, and MaxEpoch  *)
(* the leaders.  A config can switch off crashes and timeouts.               *)
EXTENDS BarrierDissemination, TLC

CONSTANTS MaxStreams, MaxTotal, MaxVersion, MaxEpoch,
          Steady       \* hosts whose streams never break

ASSUME Hosts \subseteq Nat

\* the (k mod n)-th smallest name of the table runs key k
MCOwner(t, k) ==
    CHOOSE h \in t : Cardinality({g \in t : g < h}) = k % Cardinality(t)

B == INSTANCE BarrierDissemination WITH Owner <- MCOwner

RECURSIVE Total(_)
Total(S) == IF S = {} THEN 0
            ELSE LET h == CHOOSE g \in S : TRUE IN Len(net[h]) + Total(S \ {h})

MCConnect(h) == Len(net[h]) < MaxStreams /\ Total(Hosts) < MaxTotal /\ B!Connect(h)
MCBreak(h) == h \notin Steady /\ B!Break(h)
MCStartRound == version < MaxVersion /\ B!StartRound
MCProposeBatch == version < MaxVersion /\ B!ProposeBatch

\* Faults that a config can do without.
Off           == FALSE
MCNoCrash(h)  == Off /\ B!Crash(h)
MCNoGiveUp(h) == Off /\ B!GiveUp(h)
MCNoTimeout   == Off /\ B!RoundTimeout
MCNoGraceEnds == Off /\ B!GraceEnds

MCNewLeader  == epoch < MaxEpoch /\ B!NewLeader

-----------------------------------------------------------------------------
(* For a config without faults: a change of leader removes nobody. *)
MembersStay == [][members \subseteq members']_vars

-----------------------------------------------------------------------------
(* Situations that must be reachable: each is denied here, and a config      *)
(* expects TLC to find it.                                                   *)

\* Two hosts serve by different tables, one of them cut off.
NeverServesBehind ==
    \A g, h \in Hosts : (~locked[g] /\ ~locked[h]) => installed[g] = installed[h]
\* A round comes to its last phase though a member of its table has been cut.
NeverRoundWithoutSilent ==
    ~(phase = "unlock" /\ Participants # {} /\ \E h \in members : stream[h] = 0)
\* An addition and a removal wait behind one round.
NeverBatchBehindRound == ~(phase # "idle" /\ Joining # {} /\ leaving # {})
\* Everybody is in step again under a new leader, without a new version.
NeverNewLeaderSameTable ==
    ~(epoch = 2 /\ version = Cardinality(Hosts) /\ members = Hosts /\ \A h \in Hosts : session[h] = 2 /\ InStep(h))
\* A round meets the acknowledgement of an earlier push.
NeverAckOfPush ==
    ~(phase = "lock" /\ \E h \in Participants \ acked :
        net[h][stream[h]].up # <<>> /\ Head(net[h][stream[h]].up).v < version)
\* Everybody is in step at the third version.
NeverThirdVersion == ~(version = 3 /\ members # {} /\ \A h \in members : InStep(h))
\* A host comes between the proposal of a batch and its commit, and the round that follows goes on without it.
NeverCameMeanwhile == ~(phase = "unlock" /\ Participants # {} /\ Attached \cap Joining # {} /\ members \subseteq Attached)
\* A lock waits in a stream that its host gave up, and the host serves by now.
NeverLateOrder ==
    ~(\E h \in Hosts : /\ ~locked[h] /\ session[h] = 2
                       /\ net[h][1].down # <<>> /\ Head(net[h][1].down).op = "lock")

-----------------------------------------------------------------------------
(* Random behaviours in larger bounds.  Faults are rare, else no round ends. *)
Rarely(percent) == RandomElement(1..100) <= percent

SIMCrash(h)      == Rarely(2) /\ B!Crash(h)
SIMBreak(h)      == Rarely(5) /\ B!Break(h)
SIMGiveUp(h)     == Rarely(20) /\ B!GiveUp(h)
SIMRoundTimeout  == Rarely(5) /\ B!RoundTimeout
SIMNewLeader     == Rarely(2) /\ B!NewLeader
=============================================================================
