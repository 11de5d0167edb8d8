// Writes messages.txt: the number, JSON name and type of each protobuf field of Kubernetes' API.
//
//	go run write_messages.go v0.28.15 v0.31.14 v0.34.13 v0.36.8 v0.37.4 > messages.txt
//
// Name the oldest release first. A later one replaces fields and never removes one, because a db
// has objects that older releases wrote.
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

const meta = "k8s.io/apimachinery/pkg/apis/meta/v1"

// Types that the decoder knows by name.
var scalars = map[string]string{
	"string": "string", "bool": "bool", "int": "int", "int32": "int", "int64": "int",
	"UID": "string", "NodeName": "string", "Time": "time", "MicroTime": "microtime",
	"Duration": "duration", "Quantity": "quantity", "IntOrString": "intorstring",
	"FieldsV1": "json", "RawExtension": "json",
}

// A declaration of a Go type.
type declaration struct {
	// The apiVersion of its package, and the import path.
	version, pkg string
	file         *ast.File
	expression   ast.Expr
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
		readPackage(filepath.Join(download("k8s.io/apimachinery", release), "pkg/apis/meta/v1"), meta)
		root := download("k8s.io/api", release)
		found, _ := filepath.Glob(filepath.Join(root, "*/v*/generated.proto"))
		for _, file := range found {
			readPackage(filepath.Dir(file), "k8s.io/api"+strings.TrimPrefix(filepath.Dir(file), root))
		}
		for id, declared := range declarations {
			addMessage(declared.version+"."+path.Ext(id)[1:], declared)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(messages)) {
		fmt.Println(name)
		for _, number := range slices.Sorted(maps.Keys(messages[name])) {
			fmt.Println("", number, messages[name][number])
		}
	}
}

func download(module, release string) string {
	var found struct{ Dir string }
	told, err := exec.Command("go", "mod", "download", "-json", module+"@"+release).Output()
	if err != nil || json.Unmarshal(told, &found) != nil {
		log.Fatalf("%s@%s: %v %s", module, release, err, told)
	}
	return found.Dir
}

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
			if general, ok := node.(*ast.GenDecl); ok && general.Tok == token.TYPE {
				spec := general.Specs[0].(*ast.TypeSpec)
				isWrapped := strings.Contains(general.Doc.Text(), "+protobuf.nullable=true")
				declarations[pkg+"."+spec.Name.Name] = declaration{version, pkg, file, spec.Type, isWrapped}
			}
		}
	}
}

func addMessage(name string, declared declaration) {
	add := func(number int, row string) {
		if messages[name] == nil {
			messages[name] = map[int]string{}
		}
		messages[name][number] = row
	}
	if declared.isWrapped {
		add(1, "= "+typeOf(declared.expression, declared))
	}
	fields, ok := declared.expression.(*ast.StructType)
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
		row := key + " " + typeOf(field.Type, declared)
		_, isPointer := field.Type.(*ast.StarExpr)
		isMessage := strings.Contains(row[len(key):], ".")
		if !isPointer && (strings.Contains(options, "omitzero") || strings.Contains(options, "omitempty") && !isMessage) {
			row += " omit"
		}
		add(number, row)
	}
}

// Returns a scalar, the name of a message, or one of these behind [] for a list or {} for a map.
func typeOf(expression ast.Expr, in declaration) string {
	switch node := expression.(type) {
	case *ast.StarExpr:
		return typeOf(node.X, in)
	case *ast.ArrayType:
		if item, ok := node.Elt.(*ast.Ident); ok && item.Name == "byte" {
			return "bytes"
		}
		return "[]" + typeOf(node.Elt, in)
	case *ast.MapType:
		return "{}" + typeOf(node.Value, in)
	case *ast.Ident:
		return named(in.pkg, node.Name)
	case *ast.SelectorExpr:
		for _, imported := range in.file.Imports {
			pkg, alias := strings.Trim(imported.Path.Value, `"`), node.X.(*ast.Ident).Name
			if imported.Name != nil && imported.Name.Name == alias || imported.Name == nil && path.Base(pkg) == alias {
				return named(pkg, node.Sel.Name)
			}
		}
	}
	return "bytes"
}

func named(pkg, name string) string {
	declared, isDeclared := declarations[pkg+"."+name]
	if scalar, ok := scalars[name]; ok && (!isDeclared || pkg == meta) {
		return scalar
	}
	if _, isStruct := declared.expression.(*ast.StructType); isStruct || declared.isWrapped {
		return declared.version + "." + name
	}
	if !isDeclared {
		log.Printf("%s.%s is unknown, and shown as bytes", pkg, name)
	}
	return typeOf(declared.expression, declared)
}
