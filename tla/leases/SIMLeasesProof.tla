--------------------------- MODULE SIMLeasesProof --------------------------
(* Checks the lemmas of LeasesProof on random runs, because they depend on   *)
(* unbounded real time that no view can omit.                                *)
EXTENDS LeasesProof

CONSTANTS MaxRenewals, MaxEpoch

Bounded ==
    /\ ProofNext
    /\ epoch' <= MaxEpoch
    /\ \A h \in Hosts : Len(sentAt'[h]) <= MaxRenewals

\* TLC picks a random disjunct and counts each value of `share` as one. Without this weighting,
\* hosts would stop and leaders resign before any lease was granted.
Ends == <<stopped, out, leads>>' # <<stopped, out, leads>>
SIMProofNext ==
    \/ \E share \in 1..12 : Bounded /\ now' = now /\ ~Ends
    \/ \E share \in 1..3 : Bounded /\ now' # now
    \/ Bounded /\ Ends

SIMProofSpec == ProofInit /\ [][SIMProofNext]_proofVars
=============================================================================
