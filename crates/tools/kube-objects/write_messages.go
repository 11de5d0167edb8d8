// Writes messages.txt: the number, JSON name and type of each protobuf field of Kubernetes' API.
//
//	go run write_messages.go v0.28.15 v0.31.14 v0.34.13 v0.36.8 v0.37.4 > messages.txt
//
// List the oldest release first. Later releases replace fields but never remove them, because a
// database can contain objects that older releases wrote.
package main

import (
	"encoding/json"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"log"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"
)

const metaPackage = "k8s.io/apimachinery/pkg/apis/meta/v1"

// scalars maps Go type names to the types that are built into the decoder.
var scalars = map[string]string{
	"string": "string", "bool": "bool", "int": "int", "int32": "int", "int64": "int",
	"UID": "string", "NodeName": "string", "Time": "time", "MicroTime": "microtime",
	"Duration": "duration", "Quantity": "quantity", "IntOrString": "intorstring",
	"FieldsV1": "json", "RawExtension": "json",
}

// A declaration is a Go type declaration with the context needed to resolve its field types.
type declaration struct {
	// The apiVersion of the declaring package.
	version string
	// The import path of the declaring package.
	pkg        string
	file       *ast.File
	expression ast.Expr
	// Whether protobuf wraps this list in a message.
	isWrapped bool
}

var (
	declarations map[string]declaration
	messages     = map[string]map[int]string{}
)

func main() {
	for _, release := range os.Args[1:] {
		declarations = map[string]declaration{}
		readPackage(filepath.Join(downloadModule("k8s.io/apimachinery", release), "pkg/apis/meta/v1"), metaPackage)
		root := downloadModule("k8s.io/api", release)
		protoFiles, _ := filepath.Glob(filepath.Join(root, "*/v*/generated.proto"))
		for _, file := range protoFiles {
			readPackage(filepath.Dir(file), "k8s.io/api"+strings.TrimPrefix(filepath.Dir(file), root))
		}

		for id, decl := range declarations {
			addMessage(decl.version+"."+path.Ext(id)[1:], decl)
		}
	}

	for _, name := range slices.Sorted(maps.Keys(messages)) {
		fmt.Println(name)
		for _, number := range slices.Sorted(maps.Keys(messages[name])) {
			fmt.Println("", number, messages[name][number])
		}
	}
}

// downloadModule fetches a Go module and returns its directory in the module cache.
func downloadModule(module, release string) string {
	var moduleInfo struct{ Dir string }
	output, err := exec.Command("go", "mod", "download", "-json", module+"@"+release).Output()
	if err != nil || json.Unmarshal(output, &moduleInfo) != nil {
		log.Fatalf("%s@%s: %v %s", module, release, err, output)
	}
	return moduleInfo.Dir
}

// readPackage adds the types of a package to declarations.
func readPackage(directory, pkg string) {
	register, _ := os.ReadFile(filepath.Join(directory, "register.go"))
	_, group, _ := strings.Cut(string(register), `GroupName = "`)
	group, _, _ = strings.Cut(group, `"`)
	version := path.Join(group, path.Base(pkg))

	names, _ := filepath.Glob(filepath.Join(directory, "*.go"))
	for _, name := range names {
		if strings.Contains(name, "generated") || strings.HasSuffix(name, "_test.go") {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.ParseComments)
		if err != nil {
			log.Fatal(err)
		}

		for _, node := range file.Decls {
			if genDecl, ok := node.(*ast.GenDecl); ok && genDecl.Tok == token.TYPE {
				spec := genDecl.Specs[0].(*ast.TypeSpec)
				isWrapped := strings.Contains(genDecl.Doc.Text(), "+protobuf.nullable=true")
				declarations[pkg+"."+spec.Name.Name] = declaration{version, pkg, file, spec.Type, isWrapped}
			}
		}
	}
}

// addMessage adds the protobuf fields of a type to messages. The name "=" marks an inlined field.
func addMessage(name string, decl declaration) {
	addField := func(number int, row string) {
		if messages[name] == nil {
			messages[name] = map[int]string{}
		}
		messages[name][number] = row
	}
	if decl.isWrapped {
		addField(1, "= "+typeOf(decl.expression, decl))
	}

	fields, ok := decl.expression.(*ast.StructType)
	if !ok {
		return
	}
	for _, field := range fields.Fields.List {
		if field.Tag == nil {
			continue
		}

		tag := reflect.StructTag(strings.Trim(field.Tag.Value, "`"))
		protobuf := strings.Split(tag.Get("protobuf")+",", ",")
		number, err := strconv.Atoi(protobuf[1])
		key, options, _ := strings.Cut(tag.Get("json"), ",")
		if err != nil || key == "-" {
			continue
		}

		if key == "" && len(field.Names) > 0 && !strings.Contains(options, "inline") {
			key = field.Names[0].Name
		} else if key == "" {
			key = "="
		}

		row := key + " " + typeOf(field.Type, decl)
		_, isPointer := field.Type.(*ast.StarExpr)
		isMessage := strings.Contains(row[len(key):], ".")
		omitsZero := strings.Contains(options, "omitzero") ||
			strings.Contains(options, "omitempty") && !isMessage
		if !isPointer && omitsZero {
			row += " omit"
		}
		addField(number, row)
	}
}

// typeOf returns the name of a scalar or a message, prefixed with [] for a list or {} for a map.
func typeOf(expression ast.Expr, scope declaration) string {
	switch node := expression.(type) {
	case *ast.StarExpr:
		return typeOf(node.X, scope)
	case *ast.ArrayType:
		if item, ok := node.Elt.(*ast.Ident); ok && item.Name == "byte" {
			return "bytes"
		}
		return "[]" + typeOf(node.Elt, scope)
	case *ast.MapType:
		return "{}" + typeOf(node.Value, scope)
	case *ast.Ident:
		return resolveNamedType(scope.pkg, node.Name)
	case *ast.SelectorExpr:
		for _, importSpec := range scope.file.Imports {
			pkg := strings.Trim(importSpec.Path.Value, `"`)
			alias := node.X.(*ast.Ident).Name
			if importSpec.Name != nil && importSpec.Name.Name == alias || importSpec.Name == nil && path.Base(pkg) == alias {
				return resolveNamedType(pkg, node.Sel.Name)
			}
		}
	}
	return "bytes"
}

func resolveNamedType(pkg, name string) string {
	decl, isDeclared := declarations[pkg+"."+name]
	if scalar, ok := scalars[name]; ok && (!isDeclared || pkg == metaPackage) {
		return scalar
	}
	if _, isStruct := decl.expression.(*ast.StructType); isStruct || decl.isWrapped {
		return decl.version + "." + name
	}
	if !isDeclared {
		log.Printf("%s.%s is unknown, and shown as bytes", pkg, name)
	}
	return typeOf(decl.expression, decl)
}
