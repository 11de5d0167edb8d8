//! Tests units and the environment files that they name.

use super::*;
use crate::quote_for_systemd;

fn read_unit(service: &str, environment_file: &str) -> Result<MemberInvocation> {
    let unit = format!("[Unit]\nDescription=etcd\n[Service]\n{service}\n");
    read_files(&[("judged.service", &unit), ("env", environment_file)])
}

#[test]
fn unit_gives_variables_and_arguments() {
    for (service, expected) in [
        ("ExecStart = -/bin/etcd \\\r\n# note\r\n  --name a \\\r\n\r\nNice=1", "--name|a"),
        ("Environment=A=0 \"B=x y\"\nEnvironmentFile = /DIR/env\nExecStart=etcd", "A=1|B=x y"),
        ("Environment=B=2\nEnvironment=\nExecStart=/bin/a\nExecStart=\nExecStart=etcd -a", "-a"),
        ("EnvironmentFile=/DIR/env\nUnsetEnvironment=A\nExecStart=etcd -a=${A} $A", "-a="),
        ("ExecStart=etcd -a=$A -b=$$ -c=${A:-1}", "-a=$A|-b=$|-c=${A:-1}"),
        ("ExecStart=:@/bin/etcd name -a=${A}", "-a=${A}"),
        ("ExecStart=/bin/ionice -c 2 /bin/env A=1 /opt/etcd -a", "A=1|-a"),
        (r#"ExecStart=/bin/bash -c "GOMAXPROCS=$(nproc) etcd -a=\"x y\"""#, "-a=x y"),
        ("ExecStart=etcd --name=%p-%%\n[Install]\nEnvironment=A=1", "--name=judged-%"),
    ] {
        assert_eq!(describe(&read_unit(service, "A=1").unwrap()), expected, "{service}");
    }
}

/// The values are those of the example in systemd.service(5).
#[test]
fn variables_are_split_only_without_braces() {
    let environment = "ONE=\"'one'\"\nTWO=\"'two two' too\"\nTHREE=";
    let args = |command: &str| {
        let service = format!("EnvironmentFile=/DIR/env\nExecStart=etcd {command}");
        read_unit(&service, environment).unwrap().args
    };
    assert_eq!(args("${ONE} ${TWO} ${THREE}"), ["'one'", "'two two' too", ""]);
    assert_eq!(args("$ONE $TWO $THREE"), ["one", "two two", "too"]);
}

#[test]
fn unit_that_cannot_be_followed_has_no_settings() {
    for (service, cause) in [
        ("Nice=1", "no ExecStart"),
        ("ExecStart=etcd\nExecStart=etcd", "line 5: systemd refuses a second"),
        ("ExecStart=etcd --name='a", "line 4: a quote is not closed"),
        ("ExecStart=etcd \\ \n  --proxy=on", "line 4: a backslash is followed by spaces"),
        ("ExecStart=etcd --data-dir=%S", "%S is unknown"),
        ("ExecStart=etcd --data-dir=${STATE_DIRECTORY}", "only systemd knows"),
        ("ExecStart=/bin/docker run --name etcd image", "container engine"),
        ("ExecStart=/bin/sudo -u etcd /bin/etcd", "started by /bin/sudo"),
        ("ExecStart=/bin/sh -c '. /etc/a; etcd'", "script"),
        ("ExecStart=/bin/sh /opt/etcd", "script"),
        ("ExecStart=etcd\nEnvironmentFile=/DIR/*", "pattern"),
        ("ExecStart=etcd\nEnvironmentFile=/DIR/none", "none"),
        ("ExecStart=etcd\nPassEnvironment=ETCD_PROXY", "PassEnvironment"),
        ("ExecStart=etcd\nRootDirectory=/jail", "RootDirectory"),
        (".include /lib/a.service\nExecStart=etcd", ".include"),
    ] {
        assert_not_followed(read_unit(service, ""), cause);
    }
    assert_not_followed(read_files(&[("a@.service", "[Service]\nExecStart=etcd %i")]), "%i");
}

#[test]
fn text_that_systemd_ignores_is_reported_with_its_line() {
    let service = "ExecStart=etcd\n--proxy=on\nEnvironment=A=a b\nEnvironmentFile=/DIR/env\n\
                   EnvironmentFile=-/DIR/none";
    let invocation = read_unit(service, "\u{feff}B=1\nC='\n'\nexport D=1\n").unwrap();
    assert_eq!(describe(&invocation), "A=a|C=\n");

    let places = invocation.ignored.iter().filter_map(|remark| remark.subject.rsplit('/').next());
    assert_eq!(
        Vec::from_iter(places).join("; "),
        "judged.service, line 5; judged.service, line 6; env, line 1; env, line 4; \
         judged.service, line 8"
    );
}

#[test]
fn drop_ins_of_template_and_prefix_apply_in_order_of_their_names() {
    let invocation = read_files(&[
        ("judged-a@b.service", "[Service]\nExecStart=etcd --name=%i"),
        ("judged-a@b.service.d/1.conf", "[Service]\nEnvironment=A=1 B=1"),
        ("judged-a@.service.d/1.conf", "[Service]\nEnvironment=HIDDEN=1"),
        ("judged-a@.service.d/2.conf", "[Service]\nEnvironment=B=2"),
        ("judged-.service.d/3.conf", "[Service]\nEnvironment=C=3"),
        ("service.d/4.conf", "[Service]\nEnvironment=D=4"),
        ("service.d/5.conf", "Environment=OUTSIDE_SECTION=1"),
        ("service.d/6.conf.old", "[Service]\nEnvironment=OLD=1"),
    ]);
    assert_eq!(describe(&invocation.unwrap()), "A=1|B=2|C=3|D=4|--name=b");
}

#[test]
fn random_arguments_are_read_back_from_command_and_from_environment_file() {
    let mut random = SplitMix64::new(1);
    for _ in 0..300 {
        let args = generate_args(&mut random);
        let separator = [" ", "\t", " \\\n  ", "\\\r\n; note\r\n"][random.index(4)];
        let words = Vec::from_iter(args.iter().map(|arg| quote_for_systemd(arg)));
        let service = format!("ExecStart=etcd {}", words.join(separator));
        assert_eq!(read_unit(&service, "").unwrap().args, args, "{service}");

        let quote = |text: &str| format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\""));
        let value = Vec::from_iter(args.iter().map(|arg| quote(arg))).join("\n");
        let environment = format!("ARGS = {}", quote(&value));
        let invocation = read_unit("EnvironmentFile=/DIR/env\nExecStart=etcd $ARGS", &environment);
        assert_eq!(invocation.unwrap().args, args, "{environment}");
    }
}
