--------------------------- MODULE GroupFormation ---------------------------
(* The first start of a group of the embedded engine, while an operator      *)
(* corrects the replicas' ids and lists of replicas.                         *)
(*                                                                           *)
(* Each data directory has a unique id.  Replicas with the same list record  *)
(* each other's ids.  A directory has formed once it has an id for the whole *)
(* list, and only then does it vote or store entries.  These ids identify    *)
(* its cluster.  Until it has formed, it may start over with another replica *)
(* id or list, under a new directory id.                                     *)
(*                                                                           *)
(* In the code: consensus/pysyncobj_engine/identity.py.                      *)
EXTENDS Naturals

CONSTANTS
  Replicas,     \* numbers from 1; machine m is meant to run replica m
  Lists,        \* the values of --initial-cluster, right and wrong
  MaxChanges    \* corrections and lost disks

VARIABLES
  \* @owner: network
  disk,         \* machine: its directory; any peer can read its hello
  made,         \* the number of directory ids so far
  \* @owner: ghost
  voters        \* each directory that has formed, as it was at that time

vars == <<disk, made, voters>>

New(id, name, list) == [id |-> id, name |-> name, list |-> list, known |-> [r \in list |-> IF r = name THEN id ELSE 0]]
Formed(d) == \A r \in d.list : d.known[r] # 0
Machines == CHOOSE n \in Replicas : \A r \in Replicas : r <= n

Init ==
    /\ \E list \in [Replicas -> Lists] :
        /\ \A m \in Replicas : m \in list[m]
        /\ disk = [m \in Replicas |-> New(m, m, list[m])]
    /\ made = Machines
    /\ voters = {disk[m] : m \in {n \in Replicas : Formed(disk[n])}}

Store(m, d) ==
    /\ disk' = [disk EXCEPT ![m] = d]
    /\ voters' = IF Formed(d) THEN voters \cup {d} ELSE voters

\* Machine m receives the hello of machine n.  The two directions of a handshake are separate steps.
\* @actor: replica
Record(m, n) ==
    /\ disk[m].list = disk[n].list
    /\ disk[m].known[disk[n].name] = 0
    /\ Store(m, [disk[m] EXCEPT !.known[disk[n].name] = disk[n].id])
    /\ UNCHANGED made

\* @actor: replica
Correct(m, name, list) ==
    /\ ~Formed(disk[m])
    /\ name \in list /\ <<name, list>> # <<disk[m].name, disk[m].list>>
    /\ made < Machines + MaxChanges /\ made' = made + 1
    /\ Store(m, New(made', name, list))

\* @actor: environment
LoseDisk(m) ==
    /\ made < Machines + MaxChanges /\ made' = made + 1
    /\ disk' = [disk EXCEPT ![m] = New(made', @.name, @.list)]
    /\ voters' = IF Formed(disk'[m]) THEN voters \cup {disk'[m]} ELSE voters

Next == \E m, n \in Replicas : Record(m, n) \/ LoseDisk(m) \/ \E list \in Lists : Correct(m, n, list)

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
\* No directory votes in two clusters, or as two replicas.
OneRoleForDirectory == \A a, b \in voters : a.id = b.id => a = b

\* A cluster never has two directories that vote as the same replica.
OneDirectoryForReplica == \A a, b \in voters : a.known = b.known /\ a.name = b.name => a.id = b.id

\* A directory that may have voted ends only with its disk.
VotersAreKept == [][\A m \in Replicas : Formed(disk[m]) /\ disk'[m] # disk[m] => LoseDisk(m)]_vars

\* A cluster's ids belong to different directories, so that a majority of replicas is a majority of directories.
DistinctDirectories == \A d \in voters : \A r, s \in d.list : d.known[r] = d.known[s] => r = s
=============================================================================
