// Program certificates makes random certificate chains and lets Go's crypto/tls judge them.
//
// Arguments are the seed and the number of cases. Each line on standard output is one case in JSON,
// with all certificates in hexadecimal DER. A seed gives the same cases again, with other keys.
//
// With the argument "handshakes", the program is the other side of handshakes with each kind of key.
package main

import (
	"bufio"
	"encoding/hex"
	"encoding/json"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
)

// A testCase is a chain, what it is shown for, and Go's verdict.
type testCase struct {
	Number   int      `json:"number"`
	Purpose  string   `json:"purpose"`
	Host     string   `json:"host"`
	Now      int64    `json:"now"`
	Trusted  []string `json:"trusted"`
	Shown    []string `json:"shown"`
	Story    []string `json:"story"`
	Accepted bool     `json:"accepted"`
	Why      string   `json:"why"`
}

func main() {
	log.SetFlags(0)
	if len(os.Args) == 2 && os.Args[1] == "handshakes" {
		handshakes()
		return
	}
	if len(os.Args) != 3 {
		log.Fatal("usage: certificates SEED COUNT | certificates handshakes")
	}
	seed, err := strconv.ParseUint(os.Args[1], 10, 64)
	if err != nil {
		log.Fatalf("seed: %v", err)
	}
	count, err := strconv.Atoi(os.Args[2])
	if err != nil {
		log.Fatalf("count: %v", err)
	}
	keys := newKeys()
	out := bufio.NewWriter(os.Stdout)
	encoder := json.NewEncoder(out)
	for number := range count {
		g := &generator{Rand: rand.New(rand.NewPCG(seed, uint64(number))), keys: keys}
		made := g.chain()
		verdict := judge(made)
		err := encoder.Encode(testCase{
			Number:   number,
			Purpose:  made.purpose,
			Host:     made.host,
			Now:      made.now.Unix(),
			Trusted:  inHex(made.trusted),
			Shown:    inHex(made.shown),
			Story:    g.story,
			Accepted: verdict == nil,
			Why:      text(verdict),
		})
		if err != nil {
			log.Fatal(err)
		}
	}
	if err := out.Flush(); err != nil {
		log.Fatal(err)
	}
}

func inHex(all [][]byte) []string {
	texts := make([]string, 0, len(all))
	for _, der := range all {
		texts = append(texts, hex.EncodeToString(der))
	}
	return texts
}

func text(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}
