------------------------- MODULE SIMExclusiveTurns --------------------------
(* Long random runs with bounds too large to check exhaustively. Faults and  *)
(* batches are rare, so that grants, turns and handoffs can complete between *)
(* them.                                                                     *)
EXTENDS MCExclusiveTurns

Chance(percent) == RandomElement(1..100) <= percent

SIMUpsert(i) == Chance(8) /\ MCUpsert(i)
SIMRemove(i) == Chance(5) /\ MCRemove(i)
SIMRebalance == Chance(10) /\ MCRebalance
SIMStartEpoch == Chance(5) /\ MCStartEpoch
SIMLearnGone(i) == Chance(30) /\ LearnGone(i)
SIMLeave(i) == Chance(2) /\ MCLeave(i)
SIMCrash(i) == Chance(2) /\ MCCrash(i)
SIMLose == Chance(2) /\ MCLose
SIMLeaseRunsOut(i) == Chance(10) /\ MCLeaseRunsOut(i)

SIMNext ==
    \/ \E i \in Incarnations :
           \/ SIMUpsert(i) \/ SIMRemove(i) \/ RemoveTombstone(i)
           \/ Start(i) \/ Install(i) \/ SIMLearnGone(i) \/ SIMLeave(i) \/ MCHearEpoch(i)
           \/ RepeatReports(i) \/ Deregister(i)
           \/ SIMLeaseRunsOut(i) \/ MCLeaseStarts(i) \/ WaitRunsOut(i) \/ SIMCrash(i)
    \/ \E s \in Slots :
           \/ ProposeConfirm(s) \/ ApplyConfirm(s) \/ MCRaiseFence(s)
    \/ \E i \in Incarnations, s \in Slots :
           \/ Release(i, s) \/ Accept(i, s)
    \/ SIMRebalance \/ RepeatTable \/ RepeatGrants \/ SIMStartEpoch \/ SIMLose

SIMTurnsNext ==
    \/ SIMNext /\ TurnsKept
    \/ StoreAccepts \/ StoreRejects
    \/ \E i \in Incarnations, s \in Slots : Admit(i, s) \/ MCEffect(i, s) \/ EndTurn(i, s)

SIMSpec == MCTurnsInit /\ [][SIMTurnsNext]_turnVars
=============================================================================
