//! Builds programs as a user of each release would. They form one workspace, so each dependency compiles once.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};

use super::{RELEASES, build_folder, folder_of, read, readers, write};
use crate::{build, old_release, process};

/// Its packages in this repository have their own types, so they get a reader too.
const COPIED_RELEASE: &str = "0.2";

/// The other packages that the programs name. The repository's lock file decides their versions.
const DEPENDENCIES: &str = r#"ipnet = "2"
schemars = "1"
serde = "1"
serde_json = "1"
tokio = "1"
"#;

pub(super) fn check_interfaces() -> anyhow::Result<()> {
    Workspace::generate()?.build("--lib").context(
        "a released interface does not compile. Undo the change that the errors name, and add a new item instead: \
         see docs/design/released-types.md\n\
         if cargo finds no package of a release, try: cargo xtask released-types --freeze REV",
    )
}

/// Lists the programs in the file `readers`, for the story.
pub(super) fn build_readers() -> anyhow::Result<()> {
    let workspace = Workspace::generate()?;
    ensure!(
        workspace.missing_readers.is_empty(),
        "the story released_clients needs the sources of {}",
        workspace.missing_readers.join("\nand of ")
    );
    workspace.build("--bins")?;
    write(&workspace.folder.join("readers"), &workspace.readers.join("\n"))
}

#[derive(Default)]
struct Workspace {
    folder: PathBuf,
    members: Vec<String>,
    readers: Vec<String>,
    /// Each with its release and its reason.
    missing_readers: Vec<String>,
}

impl Workspace {
    fn generate() -> anyhow::Result<Workspace> {
        let mut workspace = Workspace {
            folder: build_folder()?,
            ..Workspace::default()
        };
        let repository = commit_working_tree(&workspace.folder.join("netd.git"))?;
        for entry in fs::read_dir(build::root().join(RELEASES)).with_context(|| format!("listing {RELEASES}"))? {
            workspace.add_release(&entry?.file_name().to_string_lossy(), &repository)?;
        }
        let manifest = format!(
            "[workspace]\nresolver = \"3\"\nmembers = {:?}\n\n[profile.dev]\ndebug = false\nincremental = false\n",
            workspace.members
        );
        write(&workspace.folder.join("Cargo.toml"), &manifest)?;
        write(
            &workspace.folder.join("Cargo.lock"),
            &read(&build::root().join("Cargo.lock"))?,
        )?;
        Ok(workspace)
    }

    fn add_release(&mut self, release: &str, repository: &str) -> anyhow::Result<()> {
        let suffix = release.replace('.', "_");
        let from_git = format!(
            "netd-client = {{ {repository}, version = {release:?} }}\n\
             netd-model = {{ {repository}, version = {release:?}, features = [\"schema\"] }}"
        );
        let interface = read(&folder_of(release).join("interface.rs"))?;
        self.add_package(&format!("interface-{suffix}"), &from_git, "src/lib.rs", &interface)?;

        let commit = read(&folder_of(release).join("commit"))?;
        let sources = match old_release::commit_of(commit.trim()) {
            Ok(commit) => old_release::unpack(&commit)?,
            Err(why) => {
                self.missing_readers.push(format!("release {release}: {why:#}"));
                return Ok(());
            }
        };
        let reader = readers::source(&sources)?;
        let client = sources.join(if release == "0.2" { "client" } else { "clients/rust" });
        let mut dependencies = format!("netd-client.path = {client:?}");
        if let Some(private_model) = readers::private_model(&sources) {
            dependencies += &format!("\nnetd-private-model.path = {private_model:?}");
        }
        self.add_reader(format!("reader-{suffix}"), &dependencies, &reader)?;
        if release == COPIED_RELEASE {
            self.add_reader(format!("reader-{suffix}-rebuilt"), &from_git, &reader)?;
        }
        Ok(())
    }

    fn add_reader(&mut self, name: String, dependencies: &str, source: &str) -> anyhow::Result<()> {
        self.add_package(&name, dependencies, "src/main.rs", source)?;
        self.readers.push(name);
        Ok(())
    }

    fn add_package(&mut self, name: &str, dependencies: &str, file: &str, source: &str) -> anyhow::Result<()> {
        let manifest =
            format!("[package]\nname = {name:?}\nedition = \"2024\"\n\n[dependencies]\n{dependencies}\n{DEPENDENCIES}");
        self.members.push(name.to_owned());
        write(&self.folder.join(name).join("Cargo.toml"), &manifest)?;
        write(&self.folder.join(name).join(file), source)
    }

    fn build(&self, targets: &str) -> anyhow::Result<()> {
        process::succeed(
            build::cargo()
                .args([
                    "build",
                    "--quiet",
                    "--workspace",
                    "--keep-going",
                    "--target-dir=target",
                    targets,
                ])
                .current_dir(&self.folder),
        )
    }
}

/// Commits the public packages, with their uncommitted changes, to a repository of their own. Returns the keys of a
/// git dependency on that commit.
fn commit_working_tree(repository: &Path) -> anyhow::Result<String> {
    fs::create_dir_all(repository).with_context(|| format!("making {}", repository.display()))?;
    let git = |arguments: &[&str]| {
        let mut git = Command::new("git");
        git.current_dir(build::root())
            .env("GIT_DIR", repository)
            // In a hook, git sets this to the index of the real repository.
            .env_remove("GIT_INDEX_FILE");
        // Equal files give an equal commit, which cargo has compiled already.
        for role in ["AUTHOR", "COMMITTER"] {
            git.env(format!("GIT_{role}_NAME"), "xtask")
                .env(format!("GIT_{role}_EMAIL"), "xtask@localhost")
                .env(format!("GIT_{role}_DATE"), "2000-01-01T00:00:00Z");
        }
        process::output(git.args(arguments)).map(|output| output.trim().to_owned())
    };
    git(&["init", "--bare"])?;
    git(&["--work-tree=.", "add", "--all", "Cargo.toml", "model", "clients/rust"])?;
    let commit = git(&["commit-tree", "-m", "The working tree", &git(&["write-tree"])?])?;
    git(&["update-ref", "HEAD", &commit])?;
    Ok(format!("git = \"file://{}\", rev = {commit:?}", repository.display()))
}
