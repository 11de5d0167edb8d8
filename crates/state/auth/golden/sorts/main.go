// Prints the vectors of crates/state/auth/go-sort.md. With Go 1.26: go run main.go > ../sorts.txt
package main

import (
	"flag"
	"fmt"
	"math/rand"
	"slices"
	"sort"
	"strings"
)

// A permutation is a list of input positions, with a comparison of the elements there.
type permutation struct {
	sort.IntSlice
	isLess func(a, b int) bool
}

func (p permutation) Less(i, j int) bool { return p.isLess(p.IntSlice[i], p.IntSlice[j]) }

func sortedPositions(length int, isLess func(a, b int) bool) []int {
	positions := make([]int, length)
	for i := range positions {
		positions[i] = i
	}
	sort.Sort(permutation{positions, isLess})
	return positions
}

// hostileKeys provokes bad splits by choosing small keys only when the sort compares them, an idea
// from McIlroy's "A Killer Adversary for Quicksort". The remaining keys are large, with many ties.
func hostileKeys(rng *rand.Rand, length int) []int {
	undecided := length
	keys := slices.Repeat([]int{undecided}, length)
	nextKey := 0
	smallKeyCount := length * (2 + rng.Intn(4)) / 8
	sortedPositions(length, func(a, b int) bool {
		if keys[a] == undecided && keys[b] == undecided && nextKey < smallKeyCount {
			keys[[]int{a, b}[rng.Intn(2)]] = nextKey
			nextKey++
		}
		return keys[a] < keys[b]
	})

	for i := range keys {
		if keys[i] == undecided {
			keys[i] = nextKey + rng.Intn(5)
		}
	}
	return keys
}

const shapeCount = 8

func randomKeys(rng *rand.Rand, length, shape int) []int {
	keys := make([]int, length)
	distinctCount := 2 + rng.Intn([]int{6, length}[rng.Intn(2)])
	for i := range keys {
		keys[i] = rng.Intn(distinctCount)
	}

	switch shape {
	case 0: // random
	case 1: // sorted with one element appended, as after a grant
		slices.Sort(keys[:length-1])
	case 2: // sorted, except for a few elements
		slices.Sort(keys)
		for range rng.Intn(8) {
			keys[rng.Intn(length)] = rng.Intn(distinctCount)
		}
	case 3: // ascending in pairs, with four to six local descents
		for i := range keys {
			keys[i] = 2 + i/2
		}
		for range 4 + rng.Intn(3) {
			i := rng.Intn(length)
			keys[i] = i / 2
		}
	case 4: // strictly descending, except for a few elements
		for i := range keys {
			keys[i] = length - i
		}
		for range 1 + rng.Intn(12) {
			keys[rng.Intn(length)] = rng.Intn(length)
		}
	case 5: // ascending, then descending
		peak := rng.Intn(length)
		slices.Sort(keys[:peak])
		slices.Sort(keys[peak:])
		slices.Reverse(keys[peak:])
	case 6: // sorted, except for one shuffled stretch
		slices.Sort(keys)
		stretch := keys[rng.Intn(length):]
		rng.Shuffle(min(len(stretch), length/4), sort.IntSlice(stretch).Swap)
	case 7:
		return hostileKeys(rng, length)
	}
	return keys
}

func formatNumbers(numbers []int) string {
	return strings.Trim(fmt.Sprint(numbers), "[]")
}

func main() {
	// The default seed yields cases on both sides of each threshold in the specification.
	seed := flag.Int64("seed", 5, "seed of the inputs")
	count := flag.Int("count", 160, "number of cases")
	maxLength := flag.Int("max-length", 110, "maximum of the random lengths")
	flag.Parse()

	rng := rand.New(rand.NewSource(*seed))
	boundaryLengths := []int{1, 12, 13, 16, 32, 49, 50, 51, 63, 64}
	for n := range *count {
		length := 1 + rng.Intn(*maxLength)
		if n/shapeCount < len(boundaryLengths) {
			length = boundaryLengths[n/shapeCount]
		}
		keys := randomKeys(rng, length, n%shapeCount)
		positions := sortedPositions(length, func(a, b int) bool { return keys[a] < keys[b] })
		fmt.Println(formatNumbers(keys), "|", formatNumbers(positions))
	}
}
