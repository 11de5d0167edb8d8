// Command gobolt uses upstream bbolt to check, print and modify the database files that the Rust
// tests write.
//
//	gobolt check FILE            open for writing as etcd does, check, print every row
//	gobolt change FILE SEED N    commit N random transactions that resemble etcd's
//	gobolt freelist FILE         commit one transaction that persists the free list
//	gobolt nest FILE             create a bucket "outer" with rows and nested buckets
package main

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"hash/fnv"
	"math/rand"
	"os"
	"strconv"

	bolt "go.etcd.io/bbolt"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "gobolt:", err)
		os.Exit(1)
	}
}

func run(args []string) error {
	if len(args) < 2 {
		return fmt.Errorf("usage: gobolt check|change|freelist|nest FILE [SEED N]")
	}

	options := &bolt.Options{NoFreelistSync: args[0] != "freelist", FreelistType: bolt.FreelistMapType}
	db, err := bolt.Open(args[1], 0o600, options)
	if err != nil {
		return err
	}
	defer db.Close()

	switch args[0] {
	case "check":
		return checkAndPrint(db)
	case "change":
		seed, err := strconv.ParseInt(args[2], 10, 64)
		if err != nil {
			return err
		}
		txCount, err := strconv.Atoi(args[3])
		if err != nil {
			return err
		}
		return commitRandomChanges(db, rand.New(rand.NewSource(seed)), txCount)
	case "freelist":
		return db.Update(func(tx *bolt.Tx) error {
			_, err := tx.CreateBucketIfNotExists([]byte("meta"))
			return err
		})
	case "nest":
		return db.Update(createNestedBuckets)
	}
	return fmt.Errorf("unknown command %q", args[0])
}

// checkAndPrint runs bbolt's consistency check, and prints one line per row: the bucket, the key
// and the FNV-1a hash of the value.
func checkAndPrint(db *bolt.DB) error {
	out := bufio.NewWriter(os.Stdout)
	defer out.Flush()
	return db.View(func(tx *bolt.Tx) error {
		for err := range tx.Check() {
			return err
		}
		return tx.ForEach(func(name []byte, bucket *bolt.Bucket) error {
			fmt.Fprintf(out, "%x\n", name)
			return bucket.ForEach(func(k, v []byte) error {
				hash := fnv.New64a()
				_, _ = hash.Write(v)
				fmt.Fprintf(out, "%x %x %016x\n", name, k, hash.Sum64())
				return nil
			})
		})
	})
}

// createNestedBuckets creates the bucket "outer" with 100 rows and two child buckets: "inner",
// which is inline, and "deep", which spans several pages and has a child of its own.
func createNestedBuckets(tx *bolt.Tx) error {
	outer, err := tx.CreateBucket([]byte("outer"))
	if err != nil {
		return err
	}
	inner, err := outer.CreateBucket([]byte("inner"))
	if err != nil {
		return err
	}
	deep, err := outer.CreateBucket([]byte("deep"))
	if err != nil {
		return err
	}
	deeper, err := deep.CreateBucket([]byte("deeper"))
	if err != nil {
		return err
	}

	if err := inner.SetSequence(42); err != nil {
		return err
	}
	for i := range 100 {
		key := fmt.Appendf(nil, "row-%03d", i)
		for _, bucket := range []*bolt.Bucket{outer, deep, deeper} {
			if err := bucket.Put(key, make([]byte, 100)); err != nil {
				return err
			}
		}
	}
	return inner.Put([]byte("k"), []byte("v"))
}

// commitRandomChanges puts and deletes random rows, both at the end and in the middle of buckets.
func commitRandomChanges(db *bolt.DB, rng *rand.Rand, txCount int) error {
	bucketNames := []string{"a", "key", "lease", "meta"}
	revision := uint64(1 << 40)
	for range txCount {
		err := db.Update(func(tx *bolt.Tx) error {
			bucket, err := tx.CreateBucketIfNotExists([]byte(bucketNames[rng.Intn(len(bucketNames))]))
			if err != nil {
				return err
			}
			bucket.FillPercent = 0.5 + 0.4*float64(rng.Intn(2))

			for range rng.Intn(300) {
				revision++
				key := binary.BigEndian.AppendUint64([]byte("z"), revision)
				if rng.Intn(2) == 0 {
					key = fmt.Appendf(nil, "key-%d", rng.Intn(3000))
				}
				if err := bucket.Put(key, make([]byte, rng.Intn(1+rng.Intn(3000)))); err != nil {
					return err
				}
			}
			return deleteRandomRange(bucket, rng)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// deleteRandomRange deletes up to 399 consecutive rows.
func deleteRandomRange(bucket *bolt.Bucket, rng *rand.Rand) error {
	var keysToDelete [][]byte
	cursor := bucket.Cursor()
	k, _ := cursor.Seek(fmt.Appendf(nil, "key-%d", rng.Intn(3000)))
	for remaining := rng.Intn(400); k != nil && remaining > 0; remaining-- {
		keysToDelete = append(keysToDelete, append([]byte(nil), k...))
		k, _ = cursor.Next()
	}

	for _, key := range keysToDelete {
		if err := bucket.Delete(key); err != nil {
			return err
		}
	}
	return nil
}
