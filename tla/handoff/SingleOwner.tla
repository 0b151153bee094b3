----------------------------- MODULE SingleOwner -----------------------------
(* The abstract guarantee of the exclusive policy: at most one incarnation   *)
(* serves a slot at any time, and each new holder has a higher fencing token *)
(* than all earlier ones. ExclusiveHandoff refines this module               *)
(* (RefinesSingleOwner).                                                     *)
(*                                                                           *)
(* Not modelled: the mechanism (tables, grants, leases) and liveness.        *)
EXTENDS Naturals

CONSTANTS Incarnations,   \* positive numbers
          Slots

VARIABLES holder,   \* Slots -> Incarnations, or 0 while nobody may serve the slot
          used      \* Slots -> the highest fencing token under which it was ever served

Nobody == 0

vars == <<holder, used>>

Init ==
    /\ holder = [s \in Slots |-> Nobody]
    /\ used = [s \in Slots |-> 0]

\* Grant a free slot, with a token higher than all earlier ones.
Begin(i, s) ==
    /\ holder[s] = Nobody
    /\ holder' = [holder EXCEPT ![s] = i]
    /\ used'[s] > used[s]
    /\ used' = [used EXCEPT ![s] = used'[s]]

\* Any number of grants may end in one step, as when a lease expires.
End ==
    /\ \A s \in Slots : holder'[s] \in {holder[s], Nobody}
    /\ UNCHANGED used

Next == End \/ \E i \in Incarnations, s \in Slots : Begin(i, s)

Spec == Init /\ [][Next]_vars
=============================================================================
