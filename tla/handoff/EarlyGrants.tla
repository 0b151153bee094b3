----------------------------- MODULE EarlyGrants -----------------------------
(* A leader grants a slot as soon as its previous owners have released it,   *)
(* and commits the confirmation afterwards. No commit then lies between one  *)
(* owner's stop and the next one's start.                                    *)
(*                                                                           *)
(* This is safe because a release stays true, and because the move, with its *)
(* fencing token, is already committed. Until the confirmation commits, the  *)
(* log only lists more pending hosts than necessary.                         *)
(*                                                                           *)
(* A deposed leader can hear a release after its successor has moved the     *)
(* slot again. So a grant may rest on any state that the log has had.        *)
(* EarlyProof has the lemmas that prove this for any number of hosts.        *)
EXTENDS ExclusiveHandoff

VARIABLE
  \* @owner: server
  known             \* every state in which a slot has had an owner and pending hosts

\* What the leader of the current epoch knows of slot s.
SlotState(s) ==
    [slot |-> s, owner |-> owner[s], since |-> since[s], pending |-> pending[s], fence |-> fence[s], epoch |-> epoch]

Waiting == {SlotState(s) : s \in {x \in Slots : (owner[x] # Nobody /\ pending[x] # {})}}

EarlyInit == Init /\ known = {}

\* Accompanies each step of ExclusiveHandoff.
\* @actor: everybody
Remember == known' = known \cup Waiting'

\* The pending hosts of state k that have not released the slot at or after its move.
Unreleased(k) ==
    {i \in k.pending : ~\E m \in Messages("released") : (m.from = i /\ m.slot = k.slot /\ m.upto >= k.since)}

\* A leader whose latest state of a slot is k grants the slot.
\* @code: impl/callboard/core/hosts/leader.py::LeaderProtocol._grant_released
\* @check: tla/check MCEarlyGrants
\* @check: make properties ONLY=handoff (tests/properties/reference/exclusive_walk.py)
\* @check: tests/properties/cluster/lemmas.py::grants_need_all_releases
\* @actor: server
GrantReleased(k) ==
    /\ Unreleased(k) = {}
    /\ msgs' = msgs \cup {Grant(k.slot, k.owner, k.since, k.fence, k.epoch)}
    /\ UNCHANGED <<serverVars, hostVars, over, known>>

EarlyNext == (\E k \in known : GrantReleased(k)) \/ (Next /\ Remember)
=============================================================================
