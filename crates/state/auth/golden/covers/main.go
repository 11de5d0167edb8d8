// Prints the vectors of crates/state/auth/permission-ranges.md. Run it in a module that requires
// go.etcd.io/etcd/pkg/v3 v3.7.1: go run main.go > ../covers.txt
package main

import (
	"flag"
	"fmt"
	"math/rand"
	"strings"

	"go.etcd.io/etcd/pkg/v3/adt"
)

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
func generateCoverageCases(rng *rand.Rand, count int) string {
	var out strings.Builder
	for n := 0; n < count; n++ {
		tree := adt.NewIntervalTree()
		oddsOfEmpty := []int{20, 20, 2}[n%3]
		for i := 1 + rng.Intn(24); i > 0; i-- {
			key, end := randomKey(rng), ""
			switch kind := rng.Intn(10); {
			case kind == 0:
				end = "0"
			case kind < 8:
				end = randomKey(rng)
			}
			if end != "" && end != "0" && end <= key && rng.Intn(oddsOfEmpty) != 0 {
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
	seed := flag.Int64("seed", 1, "seed of the inputs")
	count := flag.Int("count", 120, "number of cases")
	flag.Parse()
	fmt.Print(generateCoverageCases(rand.New(rand.NewSource(*seed)), *count))
}
