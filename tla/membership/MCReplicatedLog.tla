-------------------------- MODULE MCReplicatedLog --------------------------
(***************************************************************************)
(* Bounds for ReplicatedLog, as guards rather than constraints. Crashes    *)
(* need no bound, because they introduce no new values.                    *)
(***************************************************************************)
EXTENDS ReplicatedLog, TLC

CONSTANTS
  MaxTerm,      \* highest term that a replica may start
  Faults,       \* "kill" and "power": which crashes there are
  First, Second,\* the candidates in odd and even terms; Nobody allows any
  Settled       \* TRUE: no value and no second leader before all replicas have applied the first leader's entry

ASSUME Assert(Faults \subseteq {"kill", "power"},
              "Faults: only kill and power exist. Message loss and partitions are always included.")

Log == INSTANCE ReplicatedLog

Symmetry == Permutations(Replicas)

\* Each value is appended once to a log at most.
MCIndices == 1..(MaxTerm + Cardinality(Values))

Begun == Settled => \A r \in Replicas : applied[r] > 0

\* Shrinks the model: only First starts elections in odd terms, and only Second in even ones.
\* Nobody means that any replica may.
MayBeCandidate(r, t) == IF t % 2 = 1 THEN First \in {Nobody, r} ELSE Second \in {Nobody, r}

MCTimeout(r) == term[r] < MaxTerm /\ (term[r] > 0 => Begun) /\ MayBeCandidate(r, term[r] + 1) /\ Log!Timeout(r)

MCPropose(r, v) == Begun /\ (\A i \in DOMAIN log[r] : log[r][i].what # v) /\ Log!Propose(r, v)

MCKill(r) == "kill" \in Faults /\ Log!Kill(r)

(* For configs in which nobody loses power: what is written is synced before anything else happens. *)
SyncsImmediately == \A r \in Replicas : synced[r] # log[r] => synced'[r] = log[r]

MCLosePower(r) == "power" \in Faults /\ Log!LosePower(r)

-----------------------------------------------------------------------------
(* Situations that must be reachable: each of these invariants must fail. *)

\* A replica's synced log conflicts with committed entries and must be truncated.
NeverContradicts == \A r \in Replicas, n \in 1..Len(committed) :
  ~(Len(synced[r]) >= n /\ synced[r][n] # committed[n])

\* Two replicas lead at the same time, in different terms, and the epoch of the older one has started.
NeverTwoLeaders == \A r, s \in Replicas :
  ~(EpochStarted(r) /\ role[s] = "leader" /\ term[s] > term[r])

\* A value was committed although the leader lost power before syncing it.
NeverCommittedUnsynced == \A r \in Replicas, n \in 1..Len(committed) :
  ~(committed[n].kind = "value" /\ Len(synced[r]) < n /\ committed[n].term = term[r]
     /\ (\E m \in appends : m.from = r) /\ role[r] = "follower" /\ Len(log[r]) < n)
=============================================================================
