package main

import (
	"bytes"
	"crypto/sha1"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"
)

// A chainCase is one input for certificate verification by both Go and Mainstay.
type chainCase struct {
	purpose   string
	host      string
	now       time.Time
	trusted   [][]byte
	presented [][]byte
}

// A generator builds one random chainCase.
type generator struct {
	*rand.Rand
	keys []*key
	now  time.Time
	// anomalyRate is the probability of each possible anomaly.
	anomalyRate float64
	// anomalies describes what is unusual about the case.
	anomalies []string
}

// A chainCert is a generated certificate, with the data needed to issue others from it.
type chainCert struct {
	der     []byte
	subject []byte
	key     *key
	id      []byte
}

// injectAnomaly randomly decides whether to inject an anomaly, and if so records its description.
func (g *generator) injectAnomaly(format string, arguments ...any) bool {
	if g.Float64() >= g.anomalyRate {
		return false
	}
	g.anomalies = append(g.anomalies, fmt.Sprintf(format, arguments...))
	return true
}

// injectMalformation is like injectAnomaly, for anomalies that make a certificate unparsable. They
// are rarer, because a single one determines the result of the whole case.
func (g *generator) injectMalformation(format string, arguments ...any) bool {
	return g.IntN(6) == 0 && g.injectAnomaly(format, arguments...)
}

func pick[T any](g *generator, choices ...T) T { return choices[g.IntN(len(choices))] }

// randomKey returns a key, which is usually of a common type and size.
func (g *generator) randomKey() *key {
	if g.injectAnomaly("an odd key") {
		k := pick(g, g.keys...)
		g.anomalies = append(g.anomalies, k.kind)
		return k
	}

	commonKeys := slices.DeleteFunc(slices.Clone(g.keys), func(k *key) bool {
		return slices.Contains([]string{"RSA-768", "RSA-1024", "RSA-1025", "P-224"}, k.kind)
	})
	return pick(g, commonKeys...)
}

// randomChain generates the certificates that one side presents and those that the other trusts.
func (g *generator) randomChain() *chainCase {
	g.now = time.Date(2026, 12, 23, 5, 52, 41, 0, time.UTC).Add(time.Duration(g.IntN(1000)) * time.Hour)
	g.anomalyRate = pick(g, 0, 0.005, 0.01, 0.02, 0.05)
	result := &chainCase{purpose: pick(g, "client", "server"), now: g.now}

	root := g.issueCertificate("root", nil, nil)
	path := []*chainCert{root}
	for depth := range pick(g, 0, 0, 1, 1, 2, 3) {
		path = append(path, g.issueCertificate(fmt.Sprintf("between %d", depth), path[len(path)-1], nil))
	}
	leaf := g.issueCertificate("leaf", path[len(path)-1], nil)
	if g.injectAnomaly("a leaf that signs itself") {
		leaf = g.issueCertificate("leaf", nil, nil)
		if pick(g, true, false) {
			root = leaf
		}
	}

	result.trusted = append(result.trusted, root.der)
	others := g.addAlternativePaths(path, result)
	for _, intermediate := range path[1:] {
		if !g.injectAnomaly("%s is not shown", "one") {
			others = append(others, intermediate.der)
		}
	}
	g.Shuffle(len(others), func(a, b int) { others[a], others[b] = others[b], others[a] })
	result.presented = append([][]byte{leaf.der}, others...)

	result.host = pick(g, hosts...)
	if !g.injectAnomaly("another host") {
		result.host = "a.example"
	}
	g.Shuffle(len(result.trusted), func(a, b int) {
		result.trusted[a], result.trusted[b] = result.trusted[b], result.trusted[a]
	})
	return result
}

// addAlternativePaths generates more certificates for the CAs in path, with the same or different
// keys and issuers. It adds some to the trusted set of result, and returns those to present.
func (g *generator) addAlternativePaths(path []*chainCert, result *chainCase) (presented [][]byte) {
	for range pick(g, 0, 0, 0, 1, 2, 4) {
		twin := pick(g, path...)
		key := twin.key
		if pick(g, true, false) {
			key = g.randomKey()
		}
		signer := pick(g, append([]*chainCert{nil}, path...)...)

		savedRate := g.anomalyRate
		g.anomalyRate = pick(g, 0, 0.05, 0.3)
		alternative := g.issueCertificate("twin", signer, &chainCert{subject: twin.subject, key: key})
		g.anomalyRate = savedRate
		g.anomalies = append(g.anomalies, "a twin")
		if pick(g, true, false, false) {
			result.trusted = append(result.trusted, alternative.der)
		} else {
			presented = append(presented, alternative.der)
		}
	}

	if pick(g, 0, 0, 0, 1) == 1 {
		presented = append(presented, path[0].der)
	}
	if g.injectAnomaly("a trusted intermediate") {
		result.trusted = append(result.trusted, pick(g, path...).der)
	}
	if g.injectAnomaly("the root is trusted no more") {
		result.trusted = result.trusted[1:]
	}
	return presented
}

// issueCertificate generates a certificate issued by signer, or a self-signed one if signer is nil.
// If twin is not nil, the certificate reuses its subject and key.
func (g *generator) issueCertificate(role string, signer, twin *chainCert) *chainCert {
	cert := &chainCert{key: g.randomKey(), subject: g.randomSubject(role)}
	if twin != nil {
		cert.key, cert.subject = twin.key, twin.subject
	}
	sum := sha1.Sum(cert.key.publicKeyInfo)
	cert.id = sum[:]
	if signer == nil {
		signer = cert
	}

	version, versionDER := 3, tlv(0xa0, integer(2))
	if g.injectAnomaly("%s has an old version", role) {
		version = pick(g, 1, 2)
		versionDER = pick(g, nil, tlv(0xa0, integer(version-1)))
		if versionDER == nil {
			version = 1
		}
	}

	issuer := signer.subject
	if g.injectAnomaly("%s names another issuer", role) {
		issuer = g.randomSubject("somebody")
	}
	algorithm := g.randomAlgorithm(signer.key, role)
	publicKeyInfo := cert.key.publicKeyInfo
	if g.injectMalformation("%s has a broken key", role) {
		publicKeyInfo = bytes.Clone(publicKeyInfo)
		publicKeyInfo[len(publicKeyInfo)-1-g.IntN(30)] ^= 4
	}

	parts := [][]byte{
		versionDER, g.randomSerial(role), algorithm.der, issuer, g.randomValidity(role), cert.subject, publicKeyInfo,
	}
	if version == 3 || pick(g, true, false) {
		parts = append(parts, tlv(0xa3, sequence(g.randomExtensions(role, cert, signer)...)))
	}
	tbsCertificate := sequence(parts...)

	signature := signer.key.sign(algorithm.hash, algorithm.isPSS, tbsCertificate)
	if g.injectAnomaly("%s has a broken signature", role) {
		signature[len(signature)/2] ^= 1
	}

	outerAlgorithm := algorithm.der
	if g.injectMalformation("%s names two algorithms", role) {
		outerAlgorithm = ecdsaAlgorithms[1].der
	}
	cert.der = sequence(tbsCertificate, outerAlgorithm, bitString(signature))
	if g.injectMalformation("%s has something behind it", role) {
		cert.der = append(cert.der, 0)
	}
	return cert
}

func (g *generator) randomAlgorithm(signer *key, role string) algorithm {
	var algorithms []algorithm
	commonCount := 3
	switch signer.kind[0] {
	case 'R':
		algorithms = rsaAlgorithms
		commonCount = 5
	case 'P':
		algorithms = ecdsaAlgorithms
	default:
		return ed25519Algorithm
	}

	if g.injectAnomaly("%s has any algorithm", role) {
		return pick(g, algorithms...)
	}
	return pick(g, algorithms[:commonCount]...)
}

func (g *generator) randomSerial(role string) []byte {
	if g.injectMalformation("%s has an odd serial number", role) {
		return pick(g, integer(0), integer(-5), tlv(2, []byte{0, 5}), tlv(2),
			tlv(2, bytes.Repeat([]byte{0x7f}, 40)))
	}
	return integer(1 + g.IntN(1<<30))
}

// randomValidity generates a validity period, with each date as a UTCTime or a GeneralizedTime.
func (g *generator) randomValidity(role string) []byte {
	notBefore := g.now.Add(-time.Hour)
	notAfter := g.now.Add(time.Hour)
	if g.injectAnomaly("%s has other dates", role) {
		notBefore = g.now.Add(time.Duration(g.IntN(5)-2) * time.Second)
		notAfter = g.now.Add(time.Duration(g.IntN(5)-2) * time.Second)
	}
	if g.injectAnomaly("%s is of another time", role) {
		shift := time.Duration(1+g.IntN(60)) * 366 * 24 * time.Hour
		notBefore = pick(g, notBefore.Add(-2*shift), notBefore.Add(shift))
		notAfter = pick(g, notAfter.Add(-shift), notAfter.Add(shift))
	}

	encodeDate := func(date time.Time) []byte {
		if g.injectMalformation("%s has an odd date", role) {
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
	return sequence(encodeDate(notBefore), encodeDate(notAfter))
}

// randomSubject generates a distinguished name. Unless it is malformed, its common name is role.
func (g *generator) randomSubject(role string) []byte {
	attribute := func(id string, tag byte, text string) []byte {
		return tlv(0x31, sequence(oid(id), tlv(tag, []byte(text))))
	}

	if g.injectMalformation("%s has an odd name", role) {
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
