package main

import (
	"encoding/hex"
	"encoding/json"
	"os"
	"reflect"
	"slices"
	"strconv"
	"testing"

	"callboard.example/go-router/gen/hostpb"
	"google.golang.org/protobuf/encoding/protojson"
)

// decimal is a 64-bit integer, which the vectors write as a string.
type decimal uint64

func (d *decimal) UnmarshalText(text []byte) error {
	n, err := strconv.ParseUint(string(text), 10, 64)
	*d = decimal(n)
	return err
}

type vectorView struct {
	Version  decimal
	SlotBits uint32 `json:"slot_bits"`
	Hosts    []struct {
		Incarnation   decimal
		Name, Address string
		Labels        map[string]string
	}
	Tables map[string]struct{ Owners, Since []decimal }
}

func (j *vectorView) view() *View {
	if j == nil {
		return nil
	}
	v := &View{uint64(j.Version), j.SlotBits, map[uint64]*hostpb.HostEntry{}, map[string][]uint64{}}
	for _, h := range j.Hosts {
		n := uint64(h.Incarnation)
		v.Hosts[n] = &hostpb.HostEntry{Incarnation: n, Name: h.Name, Address: h.Address, Labels: h.Labels}
	}
	for name, table := range j.Tables {
		for _, n := range slices.Concat(table.Owners, table.Since) {
			v.Tables[name] = append(v.Tables[name], uint64(n))
		}
	}
	return v
}

func equal(a, b *View) bool {
	if a == nil || b == nil {
		return a == b
	}
	return reflect.DeepEqual(a.Tables, b.Tables) && slices.Equal(a.Digest(), b.Digest())
}

func TestVectors(t *testing.T) {
	var vectors struct {
		Slots []struct {
			Type string `json:"actor_type"`
			ID   string `json:"actor_id"`
			Bits uint32 `json:"slot_bits"`
			Hash string
			Slot uint64
		}
		Digests []struct {
			Name, Msgpack, Digest string
			View                  *vectorView
		}
		Deltas []struct {
			Name          string
			Before, After *vectorView
			Delta         json.RawMessage
		}
	}
	data, err := os.ReadFile("../../../spec/vectors.json")
	if err != nil {
		t.Fatal(err)
	}
	if err := json.Unmarshal(data, &vectors); err != nil {
		t.Fatal(err)
	}
	if len(vectors.Slots) == 0 || len(vectors.Digests) == 0 || len(vectors.Deltas) == 0 {
		t.Fatal("a group of vectors is missing")
	}
	for _, c := range vectors.Slots {
		t.Run("slot/"+c.Hash, func(t *testing.T) {
			// With 64 bits, the slot is the whole hash.
			if want, _ := strconv.ParseUint(c.Hash, 16, 64); slotOf(c.Type, c.ID, 64) != want {
				t.Errorf("hash is %x, want %x", slotOf(c.Type, c.ID, 64), want)
			}
			if got := slotOf(c.Type, c.ID, c.Bits); got != c.Slot {
				t.Errorf("slot is %d, want %d", got, c.Slot)
			}
		})
	}
	for _, c := range vectors.Digests {
		t.Run("digest/"+c.Name, func(t *testing.T) {
			got := c.View.view().Digest()
			if hex.EncodeToString(got) != c.Digest {
				t.Errorf("digest is %x, want %s", got, c.Digest)
			}
			if encoded, _ := hex.DecodeString(c.Msgpack); !slices.Equal(got, hash(16, nil, encoded)) {
				t.Errorf("digest %x is not the hash of %s", got, c.Msgpack)
			}
		})
	}
	for _, c := range vectors.Deltas {
		t.Run("delta/"+c.Name, func(t *testing.T) {
			delta, before := &hostpb.TableDelta{}, c.Before.view()
			if err := protojson.Unmarshal(c.Delta, delta); err != nil {
				t.Fatal(err)
			}
			if got, err := before.Apply(delta); !equal(got, c.After.view()) {
				t.Errorf("got %v (error %v), want %v", got, err, c.After.view())
			}
			if !equal(before, c.Before.view()) {
				t.Error("the installed view was modified")
			}
		})
	}
}
