package main

import (
	"slices"
)

// hosts are the server names that a client verifies a certificate against.
var hosts = []string{
	"a.example", "A.Example", "a.example.", "b.example", "x.b.example", "x.y.b.example",
	"10.0.0.1", "10.0.0.2", "::1", "[::1]", "::ffff:10.0.0.1", "under_score.example", "localhost",
	"-a.example", "a..example", "example", "leaf",
}

// Valid and invalid values for alternative names, name constraints, key usages and policies.
var (
	dnsNames = []string{
		"a.example", "b.example", "*.b.example", "*.example", "*", "*.*.example", "a.*.example",
		"A.EXAMPLE", "a.example.", ".example", "", "under_score.example", "-a.example", "a..example",
		"a b.example", "a.example\x00.b", "localhost", "a\xffb", "10.0.0.1", "x.a.b.example",
	}
	emails = []string{
		"u@a.example", "u@b.example", "@a.example", "u", "a.b@A.example", "a..b@b.example",
		"u@example", "u@a..b", "u@", "u@*.b.example", "a b@c", "u@.example",
	}
	uris = []string{
		"spiffe://a.example/ns/x", "https://b.example:443/", "https://b.example:x/", "urn:a:b",
		"https://10.0.0.1/", "https://[::1]:1/", "/relative", "a b://c", ":a", "https://u:p@b.example/",
		"https://a.example/%zz", "https://a.example/#%zz", "https://", "x://a:1:2/", "http://a:1:2/",
		"https://a.example.", "https://A.example/?a#b", "https://a..b/", "x://a\"b/", "1a://b/c", "a:b",
		"x://*.b.example", "x://a[b/", "x://a]b/", "x://a]b:1/", "https://a|b/", "https://a^b", "*",
		"//b.example/c", "///b", "a/b:c", "b:c/d", "x:/a%zz", "x:a%zz", "x://b.example?%zz",
	}
	addresses = []string{
		"\x0a\x00\x00\x01", "\x0a\x00\x00\x02", "\x0b\x00\x00\x01",
		"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x01",
		"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\xff\xff\x0a\x00\x00\x01", "\x0a\x00\x00",
	}
	domains = []string{
		"example", "a.example", ".example", "b.example", ".b.example", "x.b.example", "", "B.example",
		"a.example.", "a-a.example", "a..b", "a b", ".", "10.0.0.1", "u@a.example", "u@", "\xff",
	}
	networks = []string{
		"\x0a\x00\x00\x00\xff\x00\x00\x00", "\x0a\x00\x00\x02\xff\xff\x00\x00",
		"\x0a\x00\x00\x01\xff\xff\xff\xff", "\x00\x00\x00\x00\x00\x00\x00\x00",
		"\x0b\x00\x00\x00\xff\x80\x00\x00", "\x0b\x00\x00\x00\xff\x80\x80\x00",
		"\x0b\x00\x00\x00\xff\x00\xff\x00", "\x0b\x00\x00\x00\xff\x00\x00",
		"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00" +
			"\xff\xff\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00",
		"\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\xff\xff\x0a\x00\x00\x00" +
			"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\x00\x00\x00",
	}
	purposes = []string{
		"2.5.29.37.0", "1.3.6.1.5.5.7.3.1", "1.3.6.1.5.5.7.3.2", "1.3.6.1.5.5.7.3.3", "1.3.6.1.5.5.7.3.4",
		"1.2.3.4",
	}
	policies = []string{"2.5.29.32.0", "1.2.3.1", "1.2.3.2", "1.2.3.3"}
)

// randomGeneralName encodes a GeneralName of a random type.
func (g *generator) randomGeneralName() []byte {
	switch g.IntN(9) {
	case 0, 1:
		return tlv(0x81, []byte(pick(g, emails...)))
	case 2, 3, 4:
		return tlv(0x82, []byte(pick(g, dnsNames...)))
	case 5, 6:
		return tlv(0x86, []byte(pick(g, uris...)))
	case 7:
		return tlv(0x87, []byte(pick(g, addresses...)))
	default:
		return pick(g, tlv(0xa4, sequence()), tlv(0x88, []byte{42, 3}), tlv(0x1f, nil))
	}
}

func (g *generator) randomAltNames(role string) []byte {
	names := [][]byte{tlv(0x82, []byte("a.example"))}
	if g.injectAnomaly("%s has odd names", role) {
		names = nil
		for range g.IntN(4) {
			names = append(names, g.randomGeneralName())
		}
	} else if pick(g, true, false, false) {
		names = append(names, tlv(0x82, []byte("*.b.example")), tlv(0x87, []byte("\x0a\x00\x00\x01")),
			tlv(0x86, []byte("spiffe://a.example/x")), tlv(0x81, []byte("u@a.example")))
	}
	return sequence(names...)
}

// randomSubtrees encodes one to four name constraints, which may be of the same type.
func (g *generator) randomSubtrees() []byte {
	var subtrees [][]byte
	for range 1 + g.IntN(4) {
		tag := pick[byte](g, 0x81, 0x82, 0x82, 0x86, 0x87, 0x87)
		value := pick(g, domains[:8]...)
		if tag == 0x87 {
			value = pick(g, networks[:5]...)
		}
		if g.injectMalformation("an odd constraint") {
			value = pick(g, append(slices.Clone(domains), networks...)...)
			tag = pick[byte](g, 0x81, 0x82, 0x86, 0x87, 0x88)
		}
		subtrees = append(subtrees, sequence(tlv(tag, []byte(value))))
	}
	return slices.Concat(subtrees...)
}

func (g *generator) randomNameConstraints() []byte {
	permitted, excluded := tlv(0xa0, g.randomSubtrees()), tlv(0xa1, g.randomSubtrees())
	value := pick(g, sequence(permitted), sequence(excluded), sequence(permitted, excluded))
	if g.injectMalformation("odd constraints") {
		value = pick(g, sequence(), sequence(tlv(0xa0)), sequence(excluded, permitted), tlv(4))
	}
	return extension("2.5.29.30", pick(g, true, false), value)
}

func (g *generator) randomExtKeyUsage(role string) [][]byte {
	usageOIDs := []string{purposes[1], purposes[2]}
	if g.injectAnomaly("%s has odd purposes", role) {
		usageOIDs = nil
		for range g.IntN(3) {
			usageOIDs = append(usageOIDs, pick(g, purposes...))
		}
	} else if pick(g, true, false) {
		return nil
	}

	var encodedOIDs [][]byte
	for _, purpose := range usageOIDs {
		encodedOIDs = append(encodedOIDs, oid(purpose))
	}
	return [][]byte{extension("2.5.29.37", pick(g, true, false), sequence(encodedOIDs...))}
}

// randomCAExtensions generates the basic constraints and key usage extensions.
func (g *generator) randomCAExtensions(role string) (extensions [][]byte) {
	isCA := role != "leaf"
	if g.injectAnomaly("%s is an authority or none", role) {
		isCA = !isCA
	}

	var value [][]byte
	if isCA {
		value = append(value, tlv(1, []byte{0xff}))
	}
	if isCA && g.injectAnomaly("%s has a path length", role) || g.injectMalformation("%s has an odd path length", role) {
		value = append(value, pick(g, integer(0), integer(0), integer(1), integer(2), integer(-1)))
	}
	if (isCA || pick(g, true, false)) && !g.injectAnomaly("%s has no basic constraints", role) {
		extensions = append(extensions, extension("2.5.29.19", true, sequence(value...)))
	}

	usage := [][]byte{tlv(3, []byte{1, 6}), tlv(3, []byte{0, 0xff}), tlv(3, []byte{0})}
	if !isCA {
		usage = append(usage, tlv(3, []byte{5, 0xa0}))
	}
	if g.injectMalformation("%s has an odd key usage", role) {
		usage = [][]byte{tlv(3, []byte{7, 0x80}), tlv(3, []byte{7, 0x81}), tlv(3), tlv(3, []byte{2, 4})}
	}
	if pick(g, true, false) {
		extensions = append(extensions, extension("2.5.29.15", true, pick(g, usage...)))
	}
	return extensions
}

// randomPolicyExtensions generates the policy extensions, which affect verification only if a
// certificate in the chain requires an explicit policy.
func (g *generator) randomPolicyExtensions() (extensions [][]byte) {
	randomPolicies := func() []byte {
		var subset [][]byte
		for _, policy := range policies {
			if pick(g, true, false) {
				subset = append(subset, sequence(oid(policy)))
			}
		}
		return sequence(subset...)
	}

	if pick(g, true, true, true, false) {
		extensions = append(extensions, extension("2.5.29.32", false, randomPolicies()))
	}

	if pick(g, true, false, false) {
		pair := sequence(oid(pick(g, policies[1:]...)), oid(pick(g, policies[1:]...)))
		if g.injectAnomaly("a mapping of any policy") {
			pair = sequence(oid(policies[0]), oid(policies[1]))
		}
		extensions = append(extensions, extension("2.5.29.33", true, sequence(pair)))
	}

	skipCerts := byte(g.IntN(3))
	if pick(g, true, false) {
		value := pick(g, tlv(0x80, []byte{skipCerts}), tlv(0x81, []byte{skipCerts}))
		extensions = append(extensions, extension("2.5.29.36", true, sequence(value)))
	}
	if pick(g, true, false, false) {
		extensions = append(extensions, extension("2.5.29.54", true, integer(int(skipCerts))))
	}
	return extensions
}

func (g *generator) randomExtensions(role string, cert, signer *chainCert) [][]byte {
	extensions := append(g.randomCAExtensions(role), g.randomExtKeyUsage(role)...)
	if role == "leaf" || g.injectAnomaly("%s has names", role) {
		if !g.injectAnomaly("%s has no names", role) {
			extensions = append(extensions, extension("2.5.29.17", pick(g, true, false), g.randomAltNames(role)))
		}
	}

	if pick(g, true, true, false) {
		extensions = append(extensions, extension("2.5.29.14", false, tlv(4, cert.id)))
	}
	if pick(g, true, true, false) {
		id := signer.id
		if g.injectAnomaly("%s has another key identifier", role) {
			id = []byte("another")
		}
		extensions = append(extensions, extension("2.5.29.35", false, sequence(tlv(0x80, id))))
	}

	if g.Float64() < 4*g.anomalyRate {
		g.anomalies = append(g.anomalies, role+" has constraints")
		extensions = append(extensions, g.randomNameConstraints())
	}
	if g.injectAnomaly("%s has policies", role) {
		extensions = append(extensions, g.randomPolicyExtensions()...)
		// Policies interact across certificates, so make them likely in the rest of the chain.
		g.anomalyRate = max(g.anomalyRate, 0.3)
	}

	if g.injectMalformation("%s has an odd extension", role) {
		extensions = append(extensions, pick(g,
			extension("1.2.3.4", true, nil), extension("1.2.3.4", false, nil),
			extension("2.5.29.99", true, nil), extension("2.5.29.14", true, tlv(4, cert.id)),
			extension("2.5.29.31", false, tlv(5)), extension("1.3.6.1.5.5.7.1.1", false, tlv(5)),
			extension("1.3.6.1.5.5.7.1.1", true, sequence()), extension("2.5.29.31", true, sequence()),
			extension("2.5.29.17", false, sequence()), extension("2.5.29.19", false, tlv(4)),
		))
	}

	g.Shuffle(len(extensions), func(a, b int) { extensions[a], extensions[b] = extensions[b], extensions[a] })
	return extensions
}
