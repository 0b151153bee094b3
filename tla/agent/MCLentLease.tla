----------------------------- MODULE MCLentLease -----------------------------
(* Bounds for exhaustive checking. MCNext adds guards to the actions of Next. *)
EXTENDS LentLease

CONSTANTS Retries,      \* whether a client gives up on a poll, and drops a shard on its own
          ShortLoans    \* whether a lease or a loan may be shorter than it could be

MCRenew(left) == (left < Lease => ShortLoans) /\ Renew(left)
\* A shorter validity only makes the client stop sooner.
MCSendReply(k, offer, left, valid) ==
    /\ left < LongestLoan(offer) => ShortLoans
    /\ valid = Validity(k, left)
    /\ SendReply(k, offer, left, valid)
MCSendPoll(c) == (service[c].waited # None => Retries) /\ SendPoll(c)
MCDrop(c) == Retries /\ Drop(c)
\* With several clients, sessions end. With one, the agent dies or loses its cluster.
MCEndSession == Cardinality(Clients) > 1 /\ EndSession
MCRestart == Cardinality(Clients) = 1 /\ Restart
MCAbandon == Cardinality(Clients) = 1 /\ MaxLives > 1 /\ Abandon
\* Other hosts matter only once the shard has been here.
MCServeElsewhere == issued > 0 /\ ServeElsewhere

MCNext ==
    \/ \E left \in 1..Lease : MCRenew(left)
    \/ Accept \/ Withdraw \/ Release \/ MCAbandon \/ ObserveDeath \/ MCEndSession
    \/ \E p \in polls, k \in Connections : RecvPoll(p, k)
    \/ \E k \in Connections, offer \in {"serve", "release", "nothing"}, left \in 0..Lease, valid \in 0..LongestValid :
           MCSendReply(k, offer, left, valid)
    \/ \E c \in Clients : IssueToken(c) \/ MCSendPoll(c) \/ MCDrop(c) \/ Die(c)
    \/ \E c \in Clients, r \in replies : RecvReply(c, r)
    \/ \E gain \in Slow..Fast, gains \in [Clients -> Slow..Fast] : Tick(gain, gains)
    \/ MCRestart \/ MCServeElsewhere

MCSpec == Init /\ [][MCNext]_vars

-----------------------------------------------------------------------------
(* Reachability checks. TLC must violate each of these invariants. *)

MayRelease == grant = "draining" /\ lent.left = 0 /\ \E c \in Clients : served[c] = tenure

\* The three ways to release a shard that a client has served.
NeverConfirmed == ~(MayRelease /\ lent = NotLent /\ exited = {})
NeverFreedByDeath == ~(MayRelease /\ lent = NotLent /\ number = 1)
NeverFreedByDeadline == ~(MayRelease /\ lent # NotLent)
\* A client serves with its first fence after the lease has lapsed.
NeverResumed == ~\E c \in Clients : Serves(c) /\ service[c].fence < token
\* A client serves while the agent that lent it the shard is dead.
NeverOutlivesAgent == ~\E c \in Clients : Serves(c) /\ service[c].life < life
\* A second client serves after the first.
NeverASecondClient == ~\E c, d \in Clients : c # d /\ Serves(c) /\ served[d] # 0
=============================================================================
