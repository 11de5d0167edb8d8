// Generates sorts.txt and covers.txt with the Go packages that etcd uses, so that the Rust ports of
// those packages can be tested without Go. To run it, provide the `pkg` module of an etcd 3.7.1
// source tree as go.etcd.io/etcd/pkg/v3, then use `go run main.go`.
package main

import (
	"fmt"
	"math/rand"
	"os"
	"sort"
	"strings"

	"go.etcd.io/etcd/pkg/v3/adt"
)

type byLetter struct {
	letters []byte
	indexes []int
}

func (s byLetter) Len() int           { return len(s.letters) }
func (s byLetter) Less(i, j int) bool { return s.letters[i] < s.letters[j] }
func (s byLetter) Swap(i, j int) {
	s.letters[i], s.letters[j] = s.letters[j], s.letters[i]
	s.indexes[i], s.indexes[j] = s.indexes[j], s.indexes[i]
}

// generateSortCases returns one line per case: the letters to sort, followed by the original index
// of each letter in the sorted result.
func generateSortCases(rng *rand.Rand) string {
	var out strings.Builder
	for n := 0; n < 160; n++ {
		letters := make([]byte, 2+rng.Intn(110))
		alphabetSize := 1 + rng.Intn(26)
		for i := range letters {
			letters[i] = byte('a' + rng.Intn(alphabetSize))
		}

		switch n % 4 {
		case 0: // a sorted list with one element appended, as after granting a permission
			sortedPrefix := letters[:len(letters)-1]
			sort.Slice(sortedPrefix, func(i, j int) bool { return sortedPrefix[i] < sortedPrefix[j] })
		case 1: // descending
			sort.Slice(letters, func(i, j int) bool { return letters[i] > letters[j] })
		case 2: // nearly sorted
			sort.Slice(letters, func(i, j int) bool { return letters[i] < letters[j] })
			for i := 0; i < 3; i++ {
				a, b := rng.Intn(len(letters)), rng.Intn(len(letters))
				letters[a], letters[b] = letters[b], letters[a]
			}
		}

		fmt.Fprintf(&out, "%s", letters)
		indexes := make([]int, len(letters))
		for i := range indexes {
			indexes[i] = i
		}
		sort.Sort(byLetter{letters, indexes})
		for _, index := range indexes {
			fmt.Fprintf(&out, " %d", index)
		}
		fmt.Fprintln(&out)
	}
	return out.String()
}

func randomKey(rng *rand.Rand) string {
	letters := make([]byte, rng.Intn(4))
	for i := range letters {
		letters[i] = byte('a' + rng.Intn(3))
	}
	return string(letters)
}

func newInterval(key, end string) adt.Interval {
	switch end {
	case "":
		return adt.NewBytesAffinePoint([]byte(key))
	case "0":
		return adt.NewBytesAffineInterval([]byte(key), nil)
	}
	return adt.NewBytesAffineInterval([]byte(key), []byte(end))
}

// generateCoverageCases returns one line per case: the granted ranges, followed by queries and
// their results. A range end of "0" stands for the zero byte. A few of the ranges are empty.
func generateCoverageCases(rng *rand.Rand) string {
	var out strings.Builder
	for n := 0; n < 120; n++ {
		tree := adt.NewIntervalTree()
		for i := 1 + rng.Intn(24); i > 0; i-- {
			key, end := randomKey(rng), ""
			switch kind := rng.Intn(10); {
			case kind == 0:
				end = "0"
			case kind < 8:
				end = randomKey(rng)
			}
			if end != "" && end != "0" && end <= key && rng.Intn(20) != 0 {
				key, end = end, key
			}
			if key == "" && rng.Intn(10) != 0 {
				key = "a"
			}
			tree.Insert(newInterval(key, end), struct{}{})
			fmt.Fprintf(&out, "+%s,%s ", key, end)
		}

		for i := 0; i < 40; i++ {
			key, end := randomKey(rng), ""
			switch kind := rng.Intn(10); {
			case kind == 0:
				end = "0"
			case kind < 9:
				end = randomKey(rng)
			}

			isCovered := false
			if end == "" {
				isCovered = tree.Intersects(newInterval(key, end))
			} else {
				isCovered = tree.Contains(newInterval(key, end))
			}
			fmt.Fprintf(&out, "?%s,%s=%v ", key, end, isCovered)
		}
		fmt.Fprintln(&out)
	}
	return out.String()
}

func main() {
	rng := rand.New(rand.NewSource(3))
	for name, text := range map[string]string{"sorts.txt": generateSortCases(rng), "covers.txt": generateCoverageCases(rng)} {
		if err := os.WriteFile(name, []byte(text), 0o644); err != nil {
			panic(err)
		}
	}
}
