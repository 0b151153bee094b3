--------------------------- MODULE ExclusiveProof ---------------------------
(* An inductive invariant that implies SingleActivation for any number of    *)
(* hosts, slots and versions. `make prove` shows that every step of          *)
(* ExclusiveHandoff preserves these lemmas, and TLC also checks them in      *)
(* MCExclusiveHandoff_Lemmas*. EarlyProof adds to them. See tla/Proofs.md.   *)
EXTENDS ExclusiveHandoff

\* The incarnation can never hold a grant again: its process or its last possible lease has ended.
Ended(i) == process[i] \in {"stopped", "crashed"} \/ (i \in over /\ i \notin members)

\* All tables, in flight or installed.
Tables == Messages("table") \cup {table[i] : i \in Incarnations}

\* All grants for a slot, in flight or accepted. An accepted grant can outlive its message.
Granted(s) ==
    {m \in Messages("grant") : m.slot = s}
    \cup {[to |-> i, since |-> grant[i][s].since, fence |-> grant[i][s].fence] :
             i \in {j \in Incarnations : grant[j][s].fence # 0}}

-----------------------------------------------------------------------------
\* Sets and counters of the server.
Bookkeeping ==
    /\ waited \subseteq over
    /\ over \subseteq issued
    /\ over \cap members = {}
    /\ \A s \in Slots : fence[s] >= 1

\* All tables describe one history. A table at or after a slot's last move includes that move.
TablesAgree ==
    /\ \A t, u \in Tables, s \in Slots : (t.version <= u.version => t.since[s] <= u.since[s])
    /\ \A t \in Tables, s \in Slots :
           /\ t.since[s] <= since[s]
           /\ (t.version >= since[s] => t.since[s] = since[s])
           /\ t.version \in 0..version
    /\ \A m \in Messages("table") : m.members \subseteq issued /\ m.version >= 1
    /\ \A i \in Incarnations : (process[i] # "unborn" => table[i].version >= 1)

\* An ended incarnation has no lease, and an unstarted one has no state.
EndedHoldNothing ==
    /\ \A i \in Incarnations : (Ended(i) => ~lease[i])
    /\ \A m \in Messages("deregistration") : m.from \in Incarnations /\ process[m.from] = "stopped"
    /\ \A i \in Incarnations, s \in Slots :
           /\ (grant[i][s].live => grant[i][s].fence # 0)
           /\ (grant[i][s].fence # 0 => grant[i][s].since <= table[i].since[s])
           /\ (process[i] = "unborn" =>
                  (~lease[i] /\ table[i].version = 0 /\ grant[i][s].fence = 0))

\* No message is from the future.
MessagesAreOld ==
    /\ \A m \in Messages("grant") \cup Messages("epoch") : m.epoch <= epoch
    /\ \A c \in proposed : c.since <= since[c.slot]

\* Grants since the last change of owner are the owner's, and all others are older and have lower tokens.
GrantsToOwners ==
    \A s \in Slots : \A m \in Granted(s) :
        /\ m.to \in issued
        /\ m.since <= since[s]
        /\ m.fence \in 1..fence[s]
        /\ (m.since = since[s] => m.to = owner[s])
        /\ (m.since < since[s] => m.fence < fence[s])

\* A grant is unusable once the slot has been granted to another incarnation.
EarlierGrantsAreSpent ==
    \A s \in Slots : \A m, n \in Granted(s) :
        ((m.to # n.to /\ m.since <= n.since)
            => /\ m.since < n.since
               /\ m.fence < n.fence
               /\ \/ Ended(m.to)
                  \/ /\ m.since < table[m.to].since[s]
                     /\ (Holds(m.to, s) => grant[m.to][s].since > m.since))

\* What a host reported stays true.
ReleasesAreTrue ==
    \A m \in Messages("released") :
        /\ m.from \in Incarnations /\ m.upto <= table[m.from].version
        /\ ((m.upto >= since[m.slot] /\ grant[m.from][m.slot].live)
               => grant[m.from][m.slot].since = since[m.slot])

\* What a leader proposed stays true until the slot moves again.
ProposalsAreTrue ==
    \A c \in proposed : \A i \in pending[c.slot] :
        (c.since = since[c.slot]
            => /\ table[i].version >= c.since
               /\ (grant[i][c.slot].live => grant[i][c.slot].since = c.since))

\* An incarnation that is neither owner nor pending holds nothing and can accept no existing grant.
OthersAreClear ==
    \A i \in Incarnations, s \in Slots :
        ((i # owner[s] /\ i \notin pending[s] /\ ~Ended(i))
            => /\ ~Holds(i, s)
               /\ \A m \in Granted(s) : (m.to = i => m.since < table[i].since[s]))
=============================================================================
