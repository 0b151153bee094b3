package main

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"

	"callboard.example/go-router/gen/hostpb"
	"github.com/vmihailenco/msgpack/v5"
	"golang.org/x/crypto/blake2b"
)

// View is one version of a namespace's hosts and tables. It is immutable, so calls can share it.
type View struct {
	Version  uint64
	SlotBits uint32
	Hosts    map[uint64]*hostpb.HostEntry
	Tables   map[string][]uint64 // all owners, then all since, which is the order of the table hash
}

func hash(size int, key, data []byte) []byte {
	h, _ := blake2b.New(size, key) // fails only for sizes and keys above 64 bytes
	h.Write(data)
	return h.Sum(nil)
}

func slotOf(actorType, id string, bits uint32) uint64 {
	return binary.BigEndian.Uint64(hash(8, hash(16, nil, []byte(actorType)), []byte(id))) >> (64 - bits)
}

// Owner returns the host that owns an actor, or nil. A nil receiver means that no view is installed.
func (v *View) Owner(actorType, id string) *hostpb.HostEntry {
	if v == nil || v.Tables[actorType] == nil {
		return nil
	}
	return v.Hosts[v.Tables[actorType][slotOf(actorType, id, v.SlotBits)]]
}

// Apply returns the view that results from d. A nil receiver means that no view is installed.
func (v *View) Apply(d *hostpb.TableDelta) (*View, error) {
	next := &View{d.ToVersion, d.SlotBits, map[uint64]*hostpb.HostEntry{}, map[string][]uint64{}}
	if v != nil && d.ToVersion <= v.Version || d.SlotBits < 4 || d.SlotBits > 16 {
		return nil, fmt.Errorf("version %d is not newer, or slot_bits %d is invalid", d.ToVersion, d.SlotBits)
	}
	if d.FromVersion != 0 {
		if v == nil || d.FromVersion != v.Version || d.SlotBits != v.SlotBits {
			return nil, fmt.Errorf("delta from version %d does not fit the view", d.FromVersion)
		}
		next.Hosts, next.Tables = maps.Clone(v.Hosts), maps.Clone(v.Tables)
	}
	maps.DeleteFunc(next.Hosts, func(n uint64, _ *hostpb.HostEntry) bool { return slices.Contains(d.HostsGone, n) })
	maps.DeleteFunc(next.Tables, func(name string, _ []uint64) bool { return slices.Contains(d.TypesGone, name) })
	for _, h := range d.Hosts {
		next.Hosts[h.Incarnation] = h
	}
	slots, seen := uint64(1)<<d.SlotBits, map[string]bool{}
	for _, c := range d.Changes {
		lengths := []int{len(c.Count), len(c.Owner), len(c.Age)}
		if slices.Max(lengths) > len(c.Gap) || slices.Min(lengths) == 0 && len(c.Gap) > 0 {
			return nil, fmt.Errorf("columns of lengths %v do not fit %d gaps", lengths, len(c.Gap))
		}
		for _, name := range c.ActorTypes {
			if seen[name] {
				return nil, fmt.Errorf("type %q is named twice", name)
			}
			table, end := make([]uint64, 2*slots), uint64(0)
			copy(table, next.Tables[name]) // the old view must survive a rejection
			for i, gap := range c.Gap {
				first, age := end+uint64(gap), at(c.Age, i)
				if end = first + uint64(at(c.Count, i)); end == first || end > slots || age > d.ToVersion {
					return nil, fmt.Errorf("range %d of type %q is invalid", i, name)
				}
				for slot := first; slot < end; slot++ {
					table[slot], table[slots+slot] = at(c.Owner, i), d.ToVersion-age
				}
			}
			next.Tables[name], seen[name] = table, true
		}
	}
	if !bytes.Equal(next.Digest(), d.Digest) {
		return nil, fmt.Errorf("version %d has a wrong digest", d.ToVersion)
	}
	return next, nil
}

// at returns entry i of a column. A short column repeats its last entry.
func at[T any](column []T, i int) T { return column[min(i, len(column)-1)] }

// Digest returns the hash by which a replica and a router compare their views.
func (v *View) Digest() []byte {
	hosts, tables := []any{}, []any{} // a nil slice would be encoded as nil, not as an array
	for _, n := range slices.Sorted(maps.Keys(v.Hosts)) {
		h, labels := v.Hosts[n], []any{}
		for _, name := range slices.Sorted(maps.Keys(h.Labels)) {
			labels = append(labels, []any{name, h.Labels[name]})
		}
		hosts = append(hosts, []any{n, h.Name, h.Address, labels})
	}
	for _, name := range slices.Sorted(maps.Keys(v.Tables)) {
		data, _ := binary.Append(nil, binary.LittleEndian, v.Tables[name]) // cannot fail for []uint64
		tables = append(tables, []any{name, hash(16, nil, data)})
	}
	var buf bytes.Buffer
	enc := msgpack.NewEncoder(&buf)
	enc.UseCompactInts(true)                                    // the digest requires the shortest formats
	_ = enc.Encode([]any{v.Version, v.SlotBits, hosts, tables}) // cannot fail for these types
	return hash(16, nil, buf.Bytes())
}
