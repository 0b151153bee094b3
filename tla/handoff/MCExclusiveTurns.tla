-------------------------- MODULE MCExclusiveTurns --------------------------
(* ExclusiveTurns within the bounds of MCExclusiveHandoff, and at most       *)
(* MaxWrites writes in flight to the store at the same time.                 *)
EXTENDS ExclusiveTurns, MCExclusiveHandoff

CONSTANT MaxWrites

ASSUME Assert(MaxWrites <= Cardinality(Slots) * (MaxFence + MaxVersion - 1),
              "MaxWrites: writes with the same token count as one. Raise MaxFence or MaxVersion.")

MCEffect(i, s) == Cardinality(writes) < MaxWrites /\ Effect(i, s)

MCTurnsInit == MCInit /\ TurnsInit

MCTurnsNext ==
    \/ MCNext /\ TurnsKept
    \/ StoreAccepts \/ StoreRejects
    \/ \E i \in Incarnations, s \in Slots : Admit(i, s) \/ MCEffect(i, s) \/ EndTurn(i, s)

MCTurnsSpec == MCTurnsInit /\ [][MCTurnsNext]_turnVars

\* A turn of an incarnation that can never again hold a grant has no effects.
TurnsView == <<View, [i \in Incarnations |-> IF Spent(i) THEN NoTurns ELSE turn[i]], writes, stored>>

-----------------------------------------------------------------------------
(* Reachability checks. TLC must violate each of these invariants. *)

\* A previous owner's write reaches the store.
NeverStaleWrite == \A w \in writes : w.fence >= stored[w.slot]
\* A turn from an earlier grant is still running when its host holds a new one.
NeverTurnOutlivesGrant ==
    ~\E i \in Incarnations, s \in Slots : (turn[i][s] # 0 /\ Holds(i, s) /\ grant[i][s].fence # turn[i][s])
=============================================================================
