package main

import (
	"bytes"
	"crypto/sha1"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"
)

// made is one question for both judges.
type made struct {
	purpose string
	host    string
	now     time.Time
	trusted [][]byte
	shown   [][]byte
}

// A generator makes one case.
type generator struct {
	*rand.Rand
	keys []*key
	now  time.Time
	// rate is how often something is odd.
	rate  float64
	story []string
}

// A node is a certificate that can stand above others.
type node struct {
	der     []byte
	subject []byte
	key     *key
	id      []byte
}

// odd tells whether something is to be odd, and notes it.
func (g *generator) odd(format string, arguments ...any) bool {
	if g.Float64() >= g.rate {
		return false
	}
	g.story = append(g.story, fmt.Sprintf(format, arguments...))
	return true
}

// malformed is odd for what makes a certificate unreadable. One such certificate decides a case, so
// there are fewer of them.
func (g *generator) malformed(format string, arguments ...any) bool {
	return g.IntN(6) == 0 && g.odd(format, arguments...)
}

func pick[T any](g *generator, all ...T) T { return all[g.IntN(len(all))] }

// key returns a usual key mostly.
func (g *generator) key() *key {
	if g.odd("an odd key") {
		k := pick(g, g.keys...)
		g.story = append(g.story, k.kind)
		return k
	}
	usual := slices.DeleteFunc(slices.Clone(g.keys), func(k *key) bool {
		return slices.Contains([]string{"RSA-768", "RSA-1024", "RSA-1025", "P-224"}, k.kind)
	})
	return pick(g, usual...)
}

// chain makes a chain with its trusted certificates, and what else is shown.
func (g *generator) chain() *made {
	g.now = time.Date(2026, 12, 23, 5, 52, 41, 0, time.UTC).Add(time.Duration(g.IntN(1000)) * time.Hour)
	g.rate = pick(g, 0, 0.005, 0.01, 0.02, 0.05)
	result := &made{purpose: pick(g, "client", "server"), now: g.now}
	root := g.certificate("root", nil, nil)
	path := []*node{root}
	for place := range pick(g, 0, 0, 1, 1, 2, 3) {
		path = append(path, g.certificate(fmt.Sprintf("between %d", place), path[len(path)-1], nil))
	}
	leaf := g.certificate("leaf", path[len(path)-1], nil)
	if g.odd("a leaf that signs itself") {
		leaf = g.certificate("leaf", nil, nil)
		if pick(g, true, false) {
			root = leaf
		}
	}
	result.trusted = append(result.trusted, root.der)
	others := g.others(path, result)
	for _, one := range path[1:] {
		if !g.odd("%s is not shown", "one") {
			others = append(others, one.der)
		}
	}
	g.Shuffle(len(others), func(a, b int) { others[a], others[b] = others[b], others[a] })
	result.shown = append([][]byte{leaf.der}, others...)
	result.host = pick(g, hosts...)
	if !g.odd("another host") {
		result.host = "a.example"
	}
	g.Shuffle(len(result.trusted), func(a, b int) {
		result.trusted[a], result.trusted[b] = result.trusted[b], result.trusted[a]
	})
	return result
}

// others makes certificates beside the straight path: other ones for the same authorities, by the
// same or by other signers, trusted or shown.
func (g *generator) others(path []*node, result *made) (shown [][]byte) {
	for range pick(g, 0, 0, 0, 1, 2, 4) {
		twin := pick(g, path...)
		key := twin.key
		if pick(g, true, false) {
			key = g.key()
		}
		signer := pick(g, append([]*node{nil}, path...)...)
		saved := g.rate
		g.rate = pick(g, 0, 0.05, 0.3)
		other := g.certificate("twin", signer, &node{subject: twin.subject, key: key})
		g.rate = saved
		g.story = append(g.story, "a twin")
		if pick(g, true, false, false) {
			result.trusted = append(result.trusted, other.der)
		} else {
			shown = append(shown, other.der)
		}
	}
	if pick(g, 0, 0, 0, 1) == 1 {
		shown = append(shown, path[0].der)
	}
	if g.odd("a trusted intermediate") {
		result.trusted = append(result.trusted, pick(g, path...).der)
	}
	if g.odd("the root is trusted no more") {
		result.trusted = result.trusted[1:]
	}
	return shown
}

// certificate makes one certificate, signed by another or by itself. Of twin come subject and key.
func (g *generator) certificate(role string, signer, twin *node) *node {
	made := &node{key: g.key(), subject: g.name(role)}
	if twin != nil {
		made.key, made.subject = twin.key, twin.subject
	}
	sum := sha1.Sum(made.key.info)
	made.id = sum[:]
	if signer == nil {
		signer = made
	}
	version, versionDER := 3, tlv(0xa0, integer(2))
	if g.odd("%s has an old version", role) {
		version = pick(g, 1, 2)
		versionDER = pick(g, nil, tlv(0xa0, integer(version-1)))
		if versionDER == nil {
			version = 1
		}
	}
	issuer := signer.subject
	if g.odd("%s names another issuer", role) {
		issuer = g.name("somebody")
	}
	algorithm := g.algorithm(signer.key, role)
	info := made.key.info
	if g.malformed("%s has a broken key", role) {
		info = bytes.Clone(info)
		info[len(info)-1-g.IntN(30)] ^= 4
	}
	parts := [][]byte{
		versionDER, g.serial(role), algorithm.der, issuer, g.validity(role), made.subject, info,
	}
	if version == 3 || pick(g, true, false) {
		parts = append(parts, tlv(0xa3, sequence(g.extensions(role, made, signer)...)))
	}
	signed := sequence(parts...)
	signature := signer.key.sign(algorithm.hash, algorithm.pss, signed)
	if g.odd("%s has a broken signature", role) {
		signature[len(signature)/2] ^= 1
	}
	outer := algorithm.der
	if g.malformed("%s names two algorithms", role) {
		outer = ecdsaAlgorithms[1].der
	}
	made.der = sequence(signed, outer, bits(signature))
	if g.malformed("%s has something behind it", role) {
		made.der = append(made.der, 0)
	}
	return made
}

func (g *generator) algorithm(signer *key, role string) algorithm {
	var all []algorithm
	usual := 3
	switch signer.kind[0] {
	case 'R':
		all, usual = rsaAlgorithms, 5
	case 'P':
		all = ecdsaAlgorithms
	default:
		return ed25519Algorithm
	}
	if g.odd("%s has any algorithm", role) {
		return pick(g, all...)
	}
	return pick(g, all[:usual]...)
}

func (g *generator) serial(role string) []byte {
	if g.malformed("%s has an odd serial number", role) {
		return pick(g, integer(0), integer(-5), tlv(2, []byte{0, 5}), tlv(2),
			tlv(2, bytes.Repeat([]byte{0x7f}, 40)))
	}
	return integer(1 + g.IntN(1<<30))
}

// validity makes dates in one of the forms that there are.
func (g *generator) validity(role string) []byte {
	from, until := g.now.Add(-time.Hour), g.now.Add(time.Hour)
	if g.odd("%s has other dates", role) {
		from = g.now.Add(time.Duration(g.IntN(5)-2) * time.Second)
		until = g.now.Add(time.Duration(g.IntN(5)-2) * time.Second)
	}
	if g.odd("%s is of another time", role) {
		year := time.Duration(1+g.IntN(60)) * 366 * 24 * time.Hour
		from, until = pick(g, from.Add(-2*year), from.Add(year)), pick(g, until.Add(-year), until.Add(year))
	}
	date := func(date time.Time) []byte {
		if g.malformed("%s has an odd date", role) {
			zone := time.FixedZone("", 3600*(g.IntN(5)-2))
			return pick(g,
				tlv(23, []byte(date.Format("0601021504Z"))),
				tlv(23, []byte(date.In(zone).Format("060102150405Z0700"))),
				tlv(24, []byte(date.In(zone).Format("20060102150405-0700"))),
				tlv(24, []byte(date.Format("20060102150405.0Z"))),
				tlv(24, []byte(date.Format("200601021504Z"))),
				tlv(23, []byte("260230000000Z")),
				tlv(23, []byte("261223055260Z")),
			)
		}
		if date.Year() >= 2050 || pick(g, true, false) {
			return tlv(24, []byte(date.Format("20060102150405Z")))
		}
		return tlv(23, []byte(date.Format("060102150405Z")))
	}
	return sequence(date(from), date(until))
}

// name makes a subject. Names of the same role are the same, mostly.
func (g *generator) name(role string) []byte {
	attribute := func(id string, tag byte, text string) []byte {
		return tlv(0x31, sequence(oid(id), tlv(tag, []byte(text))))
	}
	if g.malformed("%s has an odd name", role) {
		return pick(g,
			sequence(),
			sequence(attribute("2.5.4.3", 12, "\xff")),
			sequence(attribute("2.5.4.3", 19, "a@b")),
			sequence(attribute("2.5.4.3", 20, "\xe4")),
			sequence(attribute("2.5.4.3", 22, "a@b")),
			sequence(attribute("2.5.4.3", 28, "\x00\x00\x00a")),
			sequence(attribute("2.5.4.3", 30, "\x00a\x00b")),
			sequence(attribute("2.5.4.3", 30, "\xd8\x00")),
			sequence(attribute("2.5.4.5", 18, "12 3")),
			sequence(attribute("2.5.4.5", 18, "12a")),
			sequence(tlv(0x31, sequence(oid("2.5.4.3")))),
			sequence(attribute("2.5.4.10", 12, "o"), attribute("2.5.4.3", 12, "a.example")),
			sequence(tlv(0x31)),
		)
	}
	tag := pick[byte](g, 12, 19)
	return sequence(attribute("2.5.4.10", 19, "etcd"), attribute("2.5.4.3", tag, role))
}
