-------------------------- MODULE MCExclusiveTurns --------------------------
(* ExclusiveTurns within the bounds of MCExclusiveHandoff, and at most       *)
(* MaxWrites writes on their way to the store at the same time.              *)
EXTENDS ExclusiveTurns, MCExclusiveHandoff

CONSTANT MaxWrites

MCEffect(i, s) == Cardinality(writes) < MaxWrites /\ Effect(i, s)

MCTurnsInit == MCInit /\ TurnsInit

MCTurnsNext ==
    \/ MCNext /\ TurnsKept
    \/ StoreAccepts \/ StoreRejects
    \/ \E i \in Incarnations, s \in Slots : Admit(i, s) \/ MCEffect(i, s) \/ EndTurn(i, s)

MCTurnsSpec == MCTurnsInit /\ [][MCTurnsNext]_turnVars

\* A turn of an incarnation that can never again hold a right has no effects.
TurnsView == <<View, [i \in Incarnations |-> IF Spent(i) THEN NoTurns ELSE turn[i]], writes, stored>>

-----------------------------------------------------------------------------
(* Situations that must be reachable: each is denied, and must be violated.  *)

\* The store meets a write of a former owner.
NeverStaleWrite == \A w \in writes : w.fence >= stored[w.slot]
\* A turn that was admitted under an earlier right meets a live right of its own host.
NeverTurnOutlivesGrant ==
    ~\E i \in Incarnations, s \in Slots : (turn[i][s] # 0 /\ Holds(i, s) /\ grant[i][s].fence # turn[i][s])
=============================================================================
