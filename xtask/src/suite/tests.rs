use super::*;

/// The program of these tests.
fn own() -> Suite {
    Suite {
        name: "own".to_owned(),
        is_story: false,
        folder: build::root().join("xtask"),
        program: std::env::current_exe().unwrap(),
        tests: Vec::new(),
        engine: None,
        include_ignored: false,
    }
}

/// Stories with tests of these names. Those that end in `long` are ignored.
pub(crate) fn stories_of(names: &[&str]) -> Vec<Suite> {
    let test = |name: &&str| Test {
        name: (*name).to_owned(),
        ignored: name.ends_with("long"),
    };
    let tests = names.iter().map(test).collect();
    Suite { tests, ..own() }.split_into_stories()
}

#[test]
fn test_programs_are_found_in_cargos_messages() {
    let messages = r#"{"reason":"compiler-artifact","manifest_path":"/w/kernel/Cargo.toml","target":{"name":"kernel"},"profile":{"test":false},"executable":null}
{"reason":"compiler-artifact","manifest_path":"/w/model/Cargo.toml","target":{"name":"model"},"profile":{"test":true},"executable":"/t/model-1"}
{"reason":"compiler-artifact","manifest_path":"/w/kernel/Cargo.toml","target":{"name":"load"},"profile":{"test":true},"executable":"/t/load-1"}
{"reason":"compiler-artifact","manifest_path":"/w/netd/Cargo.toml","target":{"name":"netd"},"profile":{"test":false},"executable":"/t/netd"}
{"reason":"build-finished","success":true}"#;
    let found = executables(messages).into_iter().map(|s| (s.title(), s.program));
    let wanted = [("kernel: load", "/t/load-1"), ("model", "/t/model-1")];
    assert_eq!(
        found.collect::<Vec<_>>(),
        wanted.map(|(name, path)| (name.to_owned(), path.into()))
    );
    assert!(executables("noise").is_empty());
}

#[test]
fn a_program_lists_its_tests() {
    let mut suite = own();
    suite.read_tests().unwrap();
    let find = |end: &str| suite.tests.iter().find(|test| test.name.ends_with(end)).unwrap();
    assert!(!find("suite::tests::a_program_lists_its_tests").ignored);
    assert!(find("who_is_killed_leaves_no_guest").ignored);
}

#[test]
fn a_filter_selects_by_the_name_of_a_story_or_of_a_test() {
    let stories = stories_of(&["dns::a", "dns::inner::web", "web::b", "mesh::c"]);
    let selected = |filter| -> Vec<String> {
        let tests = matching(&stories, filter).into_iter().flat_map(|story| story.tests);
        tests.map(|test| test.name).collect()
    };
    assert_eq!(stories.len(), 3);
    assert_eq!(selected(Some("web")), ["dns::inner::web", "web::b"]);
    assert_eq!(selected(Some("dns::a")), ["dns::a"]);
    assert_eq!(selected(None).len(), 4);
    assert!(matching(&stories, Some("own")).is_empty());
}

#[test]
fn a_program_is_run_and_its_end_is_read() {
    let mut suite = own();
    suite.read_tests().unwrap();
    let one = suite.select(|test| test == "own::suite::tests::the_sums_of_a_program_are_read");
    let one = one.unwrap();
    let sums = one.run(&[], Path::new("/"), &mut |_| ()).unwrap();
    assert_eq!(sums.to_string(), "1 passed, 0 failed, 0 ignored");
    for program in ["/bin/false", "/bin/true"] {
        let silent = Suite {
            program: program.into(),
            ..one.clone()
        };
        let sums = silent.run(&[], Path::new("/"), &mut |_| ()).unwrap();
        assert_eq!(sums.failed, 1, "{program} ends without a result");
    }
}

#[test]
fn the_sums_of_a_program_are_read() {
    let line = "test result: FAILED. 7 passed; 1 failed; 3 ignored; 0 measured; 0 filtered out; finished in 3.54s";
    assert_eq!(sums_of(line).unwrap().to_string(), "7 passed, 1 failed, 3 ignored");
    assert_eq!(sums_of("running 3 tests"), None);
}
