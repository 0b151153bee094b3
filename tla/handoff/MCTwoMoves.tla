----------------------------- MODULE MCTwoMoves -----------------------------
(* The model of RetainedActors that plain tla/check runs. A slot moves from  *)
(* A to B, and then to C or back, while any of them may retain an actor. To  *)
(* keep it short, only A dies or is removed. MCRetainedActors has no such    *)
(* limit.                                                                    *)
EXTENDS MCRetainedActors

OnlyFirstOwnerFails == \A h \in Hosts \ {owner[1]} : (alive[h] /\ h \in members)

\* Must be reachable: otherwise SingleActivation could hold because no slot moves twice, or no actor is retained.
NeverServedAfterTwoMoves ==
    \A g, h \in Hosts : ~(g # h /\ since[2] = 2 /\ grant[g]["actor"] # 0 /\ grant[h]["rest"] > 2)
=============================================================================
