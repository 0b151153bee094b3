------------------------ MODULE MCReplicaReplacement ------------------------
(* Bounded models of ReplicaReplacement. *)
EXTENDS ReplicaReplacement, TLC

CONSTANTS
  MaxTerm,
  MaxLog,
  Standing   \* directories that stand for election

ASSUME Assert(Survivors \subseteq Standing,
              "Survivors: add each one to Standing too. Otherwise it never leads, and Symmetry is unsound.")
ASSUME Assert(Standing \subseteq Survivors \cup New,
              "Standing: add the directory to Survivors or New too.")

Raft == INSTANCE ReplicaReplacement

MCTimeout(d) ==
  /\ d \in Standing
  /\ term[d] < MaxTerm
  /\ Raft!Timeout(d)

MCBecomeLeader(d) ==
  /\ Len(log[d]) < MaxLog
  /\ Raft!BecomeLeader(d)

MCPropose(d) ==
  /\ Len(log[d]) < MaxLog
  /\ term[d] = 1   \* later leaders append an entry as they begin
  /\ Raft!Propose(d)

MCNoPropose(d) == FALSE

(* A single new directory starts out admitted, which covers the same behaviours in fewer states. *)
MCAdmitted(d) == IF Cardinality(New) = 1 THEN TRUE ELSE Raft!Admitted(d)
MCMeet(d) == Cardinality(New) > 1 /\ Raft!Meet(d)

Symmetry == Permutations(Survivors)

(* Must be reachable: the replacement serves as any other replica does. *)
NeverReplacementLeads == \A d \in New : role[d] # "leader"
=============================================================================
