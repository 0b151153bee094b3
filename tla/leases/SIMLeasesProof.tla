--------------------------- MODULE SIMLeasesProof --------------------------
(* The lemmas of LeasesProof on random runs: real time has no end, and no    *)
(* view can leave it out here.                                               *)
EXTENDS LeasesProof

CONSTANTS MaxRenewals, MaxEpoch

Bounded ==
    /\ ProofNext
    /\ epoch' <= MaxEpoch
    /\ \A h \in Hosts : Len(sentAt'[h]) <= MaxRenewals

\* TLC draws one of the disjuncts, and takes each value of `share` for one. With equal shares, hosts would stop and
\* leaders would resign before any lease is granted.
Ends == <<stopped, out, leads>>' # <<stopped, out, leads>>
SIMProofNext ==
    \/ \E share \in 1..12 : Bounded /\ now' = now /\ ~Ends
    \/ \E share \in 1..3 : Bounded /\ now' # now
    \/ Bounded /\ Ends

SIMProofSpec == ProofInit /\ [][SIMProofNext]_proofVars
=============================================================================
