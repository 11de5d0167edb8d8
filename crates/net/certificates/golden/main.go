// Prints the vectors of crates/net/certificates/certificate-chains.md. With Go 1.26: go run main.go > names.txt
package main

import (
	"crypto/ed25519"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"flag"
	"fmt"
	"math/big"
	"math/rand"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"
)

// The tag numbers of the kinds of names.
const (
	emailKind = 1
	dnsKind   = 2
	uriKind   = 6
	ipKind    = 7
)

var (
	rng *rand.Rand
	key = ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func pick[T any](choices ...T) T { return choices[rng.Intn(len(choices))] }

// usually returns the first argument seven times out of eight.
func usually[T any](common T, rare ...T) T {
	if rng.Intn(8) > 0 {
		return common
	}
	return pick(rare...)
}

func tagged(tag int, isCompound bool, content []byte) []byte {
	value := asn1.RawValue{Class: asn1.ClassContextSpecific, Tag: tag, IsCompound: isCompound, Bytes: content}
	return must(asn1.Marshal(value))
}

func sequence(content []byte) []byte {
	return must(asn1.Marshal(asn1.RawValue{Tag: asn1.TagSequence, IsCompound: true, Bytes: content}))
}

func randomDomain() string {
	prefix := usually(pick("", "a.", "A.", "b.", "*.", "b.a."), "*a.", "a-a.", "-a.", "_.", "a", "a.*.")
	return usually(prefix+"x", "", "*", "y", prefix+"X", prefix+"x.", "a b", "10.0.0.1")
}

func randomAddress() netip.Addr {
	prefix := usually("10.0.0.", "::ffff:10.0.0.", "::10.0.0.")
	return netip.MustParseAddr(fmt.Sprint(prefix, rng.Intn(16)))
}

func randomName(kind int) []byte {
	switch kind {
	case ipKind:
		return randomAddress().AsSlice()
	case emailKind:
		return []byte(usually("u@", "U@", "u.+@", "u..v@", "@", "", "u@u@", "(@") + randomDomain())
	case uriKind:
		return []byte(usually("s://", "s:") + usually(randomDomain(), "[::1]") + usually("", ":1", ":1:2"))
	}
	return []byte(randomDomain())
}

func randomConstraint(kind int) []byte {
	if kind == ipKind {
		address := randomAddress()
		mask := net.CIDRMask(address.BitLen()-min(address.BitLen(), usually(rng.Intn(4), 48, 128)), address.BitLen())
		mask[0] &= usually[byte](0xff, 0xff, 0xff, 0x90)
		return slices.Concat(address.AsSlice(), mask)
	}
	if kind == emailKind && pick(true, false) {
		return randomName(kind)
	}
	return []byte(usually("", ".") + randomDomain())
}

// issue returns a certificate that is signed by "ca", with the extension 2.5.29.arc.
func issue(subject string, arc int, value []byte) (*x509.Certificate, error) {
	template := &x509.Certificate{
		SerialNumber:          big.NewInt(1),
		Subject:               pkix.Name{CommonName: subject},
		NotAfter:              time.Now().AddDate(1, 0, 0),
		BasicConstraintsValid: true,
		IsCA:                  true,
		ExtraExtensions:       []pkix.Extension{{Id: []int{2, 5, 29, arc}, Value: value}},
	}
	issuer := &x509.Certificate{Subject: pkix.Name{CommonName: "ca"}}
	return x509.ParseCertificate(must(x509.CreateCertificate(rng, template, issuer, key.Public(), key)))
}

// randomLeaf returns a parsable certificate, and its encoded alternative names.
func randomLeaf(kind, nameCount int) (*x509.Certificate, []byte) {
	for {
		var names []byte
		for range nameCount {
			names = append(names, tagged(kind, false, randomName(kind))...)
		}
		if leaf, err := issue("leaf", 17, sequence(names)); err == nil {
			return leaf, sequence(names)
		}
	}
}

func printHostCase() {
	kind, host := dnsKind, randomDomain()+usually("", ".")
	if rng.Intn(4) == 0 {
		kind, host = ipKind, fmt.Sprintf(pick("%s", "[%s]"), randomAddress())
	}
	leaf, names := randomLeaf(kind, 3)
	fmt.Printf("host\t%x\t%s\t%v\n", names, host, leaf.VerifyHostname(host) == nil)
}

func printURICase() {
	uri := strings.Join([]string{
		usually(pick("s:", "http:", ""), ":", "1s:", "s+1:", "HTTPS:", "s_:"),
		usually("//", "", "/", "///"),
		usually("", "u@", "u:p@", "u@v@", "%41@", "%4@", "u[@"),
		usually(pick("a.X", "[::1]"), "", "a b", "a]", "a[", "<a>", "[a]", "[::1", "[::1]a", "[1.2.3.4]"),
		usually(pick("", ":1"), ":", ":a", ":1:2", ":a:2"),
		usually("", "/", "/a:b", "/%41", "/%4g", "/ "),
		usually("", "?", "?%", "?a:/@"),
		usually("", "#", "#%", "#%41?#"),
	}, "")
	result := "invalid"
	if parsed, err := url.Parse(uri); err == nil {
		result = "=" + parsed.Host
	}
	fmt.Printf("uri\t%s\t%s\n", uri, result)
}

func printConstraintsCase() {
	kinds := []int{emailKind, dnsKind, uriKind, ipKind}
	kind := pick(kinds...)
	var lists []byte
	for _, listTag := range pick([]int{0}, []int{1}, []int{0, 1}) {
		var subtrees []byte
		for range 1 + rng.Intn(3) {
			tag := usually(kind, kinds...)
			subtrees = append(subtrees, sequence(tagged(tag, false, randomConstraint(tag)))...)
		}
		lists = append(lists, tagged(listTag, true, subtrees)...)
	}

	leaf, names := randomLeaf(kind, usually(1, 2))
	result := "malformed"
	if ca, err := issue("ca", 30, sequence(lists)); err == nil {
		roots := x509.NewCertPool()
		roots.AddCert(ca)
		result = "allowed"
		if _, err := leaf.Verify(x509.VerifyOptions{Roots: roots}); err != nil {
			result = "denied"
		}
	}
	fmt.Printf("constraints\t%x\t%x\t%s\n", sequence(lists), names, result)
}

func main() {
	seed := flag.Int64("seed", 1, "seed of the inputs")
	count := flag.Int("count", 300, "number of cases of each kind")
	flag.Parse()

	rng = rand.New(rand.NewSource(*seed))
	for _, printCase := range []func(){printHostCase, printURICase, printConstraintsCase} {
		for range *count {
			printCase()
		}
	}
}
