---------------------------- MODULE MCGroupMove ----------------------------
(* Bounded models of GroupMove. *)
EXTENDS GroupMove, FiniteSets, TLC

CONSTANTS
  MaxEpoch,
  MaxBackups

Move == INSTANCE GroupMove

MCStartEpoch(g) ==
  /\ epoch[g] < MaxEpoch
  /\ Move!StartEpoch(g)

MCBackup(g) ==
  /\ Cardinality(backups) < MaxBackups
  /\ Move!Backup(g)

Symmetry == Permutations(Groups \ {First}) \cup Permutations(Hosts) \cup Permutations(Changes)

(* Must be reachable: a cluster that has moved can move again, and hosts are served there. *)
NeverMovesTwice == \A g, k \in Groups \ {First} : successor[g] = k => ~Confirmed(k)

(* For liveness, an epoch starts only if no leader is serving, which bounds the epochs. *)
LiveStartEpoch(g) == Leads(g) /\ ~Confirmed(g) /\ Move!StartEpoch(g)
LiveSpec == Spec /\ Fairness
=============================================================================
