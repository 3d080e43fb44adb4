//! Tests COPY, ADD and the build context.
//!
//! The expected listings are those of docker 26, unless a test says otherwise.

use crate::build::project::Project;
use integration::user::User;
use integration::{Outcome, binaries};
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

/// Creates a context with files of several modes and with all kinds of links.
const TREE: &str = "
    echo a >a.txt; echo b >b.txt; chmod 600 b.txt; echo x >x; chmod 4755 x
    mkdir -p d/sub; echo 1 >d/one; echo 2 >d/sub/two.txt; chown -R 55:66 d; chmod 700 d; chmod 750 d/sub
    ln -s a.txt la; ln -s /d/sub ld";
/// Starts a stage that has accounts, an existing directory and symlinks below `/t`.
const BASE: &str = "FROM base AS start
    RUN mkdir -p /etc /t/old /t/real; chmod 711 /t/old; chown 9:9 /t/old; ln -s real /t/link; \
        echo web:x:100:200::/: >>/etc/passwd; echo staff:x:400: >>/etc/group
    WORKDIR /t\n";

/// Copies files of several owners into a stage, replaces a directory there, and copies the result.
const STAGES: &str = "FROM base AS stage
    ADD d.tar /t
    COPY b.txt /t/own
    COPY --chown=5:6 --chmod=750 x /t/
    RUN cd /t/d; rm -r sub; mkdir -m 750 sub; chown 55:66 sub; touch sub/new
    FROM base
    COPY --from=stage /t /t";

/// Creates a project whose context `script` fills.
fn project(dockerfile: &str, script: &str) -> Project {
    let project = Project::new("copy", dockerfile);
    change(&project, script);
    project
}

fn change(project: &Project, script: &str) {
    let _ = project.host.cmd("sh").arg("-ec").arg(format!("umask 022; {script}")).folder(&project.context).ok();
}

fn build(project: &Project) -> Outcome {
    project.build("--network none")
}

/// Builds the project, and compares each path below `/t` with its mode, owner and link target.
fn assert_tree(project: &Project, expected: &str) -> Outcome {
    let built = build(project).expect_success();
    let listing = project.sh("cd /t; find * | sort | xargs stat -c '%N %A %u:%g' | tr -d \"'\"");
    assert_eq!(listing.trim(), expected.trim().lines().map(str::trim).collect::<Vec<_>>().join("\n"));
    built
}

/// Expects a build of `instruction` to fail with each of `messages`, and to leave no draft.
fn assert_refused(project: &Project, instruction: &str, messages: &[&str]) {
    project.write("Dockerfile", format!("FROM scratch\n{instruction}\n"));
    let error = build(project).expect_code(1).stderr;
    assert!(messages.iter().all(|message| error.contains(message)), "{instruction}: {error}");
    assert_eq!(fs::read_dir(project.host.root().join("data/images/tmp")).unwrap().count(), 0, "{instruction}");
}

#[test]
fn sources_and_destinations_mean_what_they_mean_in_docker() {
    let steps = "COPY a.txt file
        COPY *.txt nothing* x wild/
        COPY ../a.txt link
        COPY la ld followed/
        COPY d old
        COPY d/* flat/
        RUN chgrp 7 real; chmod 2775 real
        COPY <<note real/new/\ntext\nnote
        USER web
        WORKDIR old/work";
    assert_tree(
        &project(&format!("{BASE}{steps}\nUSER root"), TREE),
        "file -rw-r--r-- 0:0
        flat drwxr-xr-x 0:0
        flat/one -rw-r--r-- 0:0
        flat/two.txt -rw-r--r-- 0:0
        followed drwxr-xr-x 0:0
        followed/la -rw-r--r-- 0:0
        followed/two.txt -rw-r--r-- 0:0
        link -> real lrwxrwxrwx 0:0
        old drwx--x--x 9:9
        old/one -rw-r--r-- 0:0
        old/sub drwxr-x--- 0:0
        old/sub/two.txt -rw-r--r-- 0:0
        old/work drwxr-xr-x 100:200
        real drwxrwsr-x 0:7
        real/a.txt -rw-r--r-- 0:0
        real/new drwxr-sr-x 0:7
        real/new/note -rw-r--r-- 0:0
        wild drwxr-xr-x 0:0
        wild/a.txt -rw-r--r-- 0:0
        wild/b.txt -rw------- 0:0
        wild/x -rwsr-xr-x 0:0",
    );
}

/// Docker 26 lacks symbolic modes, `--parents` and `--exclude`, and its classic image store ignores
/// `--link`. The listing follows the Dockerfile reference for these.
#[test]
fn flags_set_owners_and_modes_and_choose_files() {
    let steps = "COPY --chown=web x name/
        COPY --chown=100 --chmod=640 a.txt number
        COPY --chown=5:staff --chmod=g=u,o= d both
        COPY --chown=ghost a.txt unknown
        COPY --exclude=**/*.txt d *.txt excluded/
        COPY --parents d/./sub/*.txt **/one parents/
        COPY --link a.txt link/";
    let built = assert_tree(
        &project(&format!("{BASE}{steps}"), TREE),
        "both drwxr-xr-x 5:400
        both/one -rw-rw---- 5:400
        both/sub drwxrwx--- 5:400
        both/sub/two.txt -rw-rw---- 5:400
        excluded drwxr-xr-x 0:0
        excluded/one -rw-r--r-- 0:0
        excluded/sub drwxr-x--- 0:0
        link drwxr-xr-x 0:0
        link/a.txt -rw-r--r-- 0:0
        name drwxr-xr-x 100:200
        name/x -rwsr-xr-x 100:200
        number -rw-r----- 100:100
        old drwx--x--x 9:9
        parents drwxr-xr-x 0:0
        parents/d drwx------ 0:0
        parents/d/one -rw-r--r-- 0:0
        parents/sub drwxr-x--- 0:0
        parents/sub/two.txt -rw-r--r-- 0:0
        real drwxr-xr-x 0:0
        unknown -rw-r--r-- 0:0",
    );
    assert!(built.stderr.contains("unable to find user ghost"), "{}", built.stderr);
}

#[test]
fn a_stage_is_copied_with_its_owners_and_hard_links_and_without_its_deleted_files() {
    let dockerfile = "FROM base AS stage
        COPY --chown=5:6 d /s/kept
        COPY d /s/replaced
        RUN cd /s; rm kept/sub/two.txt; rm -r replaced; mkdir replaced; touch replaced/a; ln replaced/a b
        FROM base
        COPY --from=stage /s /t";
    let project = project(dockerfile, TREE);
    assert_tree(
        &project,
        "b -rw-r--r-- 0:0
        kept drwxr-xr-x 5:6
        kept/one -rw-r--r-- 5:6
        kept/sub drwxr-x--- 5:6
        replaced drwxr-xr-x 0:0
        replaced/a -rw-r--r-- 0:0",
    );
    assert_eq!(project.sh("stat -c %h /t/b /t/kept/one"), "2\n1\n");
}

#[test]
fn a_user_without_root_copies_with_owners_from_contexts_archives_and_stages() {
    let project = project(STAGES, &format!("{TREE}; chmod 555 d; tar -cf d.tar d"));
    let root = project.host.root();
    let user = User::new("copy");
    let mut shoal = binaries::shoal();
    let home = root.join("home");
    fs::create_dir(&home).unwrap();
    if !user.can_execute(&shoal) {
        for name in ["shoal", "shoal-full", "shoal-monitor", "shoal-runtime"] {
            fs::copy(binaries::built(name), home.join(name)).unwrap();
        }
        shoal = home.join("shoal");
    }
    let _ = project.shoal("save base -o ../home/base.tar").ok();
    fs::set_permissions(root, fs::Permissions::from_mode(0o755)).unwrap();
    user.own(&home);
    user.own(&project.context);
    let home = home.display();
    let shoal = shoal.display();
    let words = user.words(&["PATH=/usr/sbin:/usr/bin:/bin", &format!("SHOAL_ROOT={home}"), &format!("HOME={home}")]);
    let script =
        format!("{shoal} load -q -i ~/base.tar; {shoal} build --network none -t app .; {shoal} save app -o ~/app.tar");
    let _ = project.host.cmd(&words[0]).args(&words[1..]).args(["sh", "-ec", &script]).folder(&project.context).ok();
    let _ = project.shoal("load -q -i ../home/app.tar").ok();
    let expected = "d 555 55:66\nd/one 644 55:66\nd/sub 750 55:66\nd/sub/new 644 0:0\nown 600 0:0\nx 750 5:6\n";
    assert_eq!(project.sh("cd /t; find * | sort | xargs stat -c '%n %a %u:%g'"), expected);
}

#[test]
fn extended_attributes_reach_the_saved_layer_and_new_files_change_their_directory_s_time() {
    let dockerfile = "FROM base\nRUN mkdir /t; touch -d @1000 /t\nCOPY a /t/";
    let project = project(dockerfile, "touch a; setfattr -n user.key -v value a");
    let _ = build(&project).expect_success();
    assert_ne!(project.sh("stat -c %Y /t"), "1000\n");
    let _ = project.shoal("save app -o ../app.tar").ok();
    change(&project, "grep -q SCHILY.xattr.user.key=value ../app.tar");
}

#[test]
fn add_unpacks_archives_by_their_content() {
    let script = "tar --owner=7 --group=8 -czf packed d; gzip -k a.txt
        tar -cf implied.tar --transform s,^,link/, a.txt";
    assert_tree(
        &project(&format!("{BASE}ADD packed a.txt.gz implied.tar ./\nCOPY packed ."), &format!("{TREE}; {script}")),
        "a.txt.gz -rw-r--r-- 0:0
        d drwx------ 7:8
        d/one -rw-r--r-- 7:8
        d/sub drwxr-x--- 7:8
        d/sub/two.txt -rw-r--r-- 7:8
        link -> real lrwxrwxrwx 0:0
        old drwx--x--x 9:9
        packed -rw-r--r-- 0:0
        real drwxr-xr-x 0:0
        real/a.txt -rw-r--r-- 0:0",
    );
}

#[test]
fn ignored_files_reach_neither_copies_nor_mounts_and_errors_name_the_line() {
    let project = project("FROM base\nCOPY . /t\nRUN --mount=target=/m cp -r /m/d /t/mounted", TREE);
    project.write(".dockerignore", "# Only some files.\n*\n!**/*.txt\nb.*\n");
    assert_tree(
        &project,
        "a.txt -rw-r--r-- 0:0
        d drwx------ 0:0
        d/sub drwxr-x--- 0:0
        d/sub/two.txt -rw-r--r-- 0:0
        mounted drwx------ 0:0
        mounted/sub drwxr-x--- 0:0
        mounted/sub/two.txt -rw-r--r-- 0:0",
    );
    assert_refused(&project, "COPY b.txt /", &["Dockerfile:2", "no such file (.dockerignore line 4 excludes it)"]);
    assert_refused(&project, "COPY d/sub/tow.txt /", &["did you mean `d/sub/two.txt`?"]);
}

#[test]
fn a_hostile_context_cannot_leave_its_directory_or_block_the_build() {
    let script = "echo secret >../outside; mkdir d; ln -s ../../outside d/relative; ln -s /etc/passwd d/absolute
        mkfifo d/fifo; mknod d/zero c 1 5; ln -s loop loop; ln -s .. up; touch .wh.bin; mknod whiteout c 0 0
        truncate -s 2T huge; mkdir -p $(yes deep | head -600 | tr '\\n' /)";
    let project = project("FROM base\nADD d d/fifo /t/", script);
    drop(std::os::unix::net::UnixListener::bind(project.context.join("s")).unwrap());
    change(&project, "chmod 755 s; mv s d/socket");
    assert_tree(
        &project,
        "absolute -> /etc/passwd lrwxrwxrwx 0:0
        fifo prw-r--r-- 0:0
        relative -> ../../outside lrwxrwxrwx 0:0
        socket -rwxr-xr-x 0:0
        zero crw-r--r-- 0:0",
    );
    for source in ["../outside", "up/outside", "d/relative", "d/absolute"] {
        assert_refused(&project, &format!("COPY {source} /"), &["no such file"]);
    }
    assert_refused(&project, "COPY loop /", &["failed to look up loop"]);
    assert_refused(&project, "COPY .wh.bin /", &["marks a deleted file"]);
    assert_refused(&project, "COPY whiteout /", &["marks a deleted file"]);
    assert_refused(&project, "COPY huge /", &["1 TiB"]);
    assert_refused(&project, "COPY deep /", &["nest deeper"]);
}

#[test]
fn a_hostile_archive_writes_nothing_outside_the_layer() {
    let script = r#"echo bad >f; mkdir ../victim; echo good >../victim/f; victim=$(realpath ../victim)
        tar -Pcf dots.tar --transform "s,^,../../../../../../../../../..$victim/," f
        tar -Pcf absolute.tar --transform "s,^,$victim/," f
        ln -s "$victim" out; tar -cf link.tar out; cp link.tar symlink.tar; tar -rf symlink.tar --transform s,^,out/, f
        ln f g; tar -Pcf hard.tar --transform "s,^f,$victim/f,RS" f g
        tar -cf whiteout.tar --transform s,f,.wh.bin, f
        seq 9999 >long; tar -c long | head -c 2000 >cut.tar
        truncate -s 2T huge; tar -Scf sparse.tar huge"#;
    let project = project("FROM scratch\nADD absolute.tar /\nADD link.tar /s/\nCOPY f /s/out/", script);
    let _ = build(&project).expect_success();
    for archive in ["dots.tar", "symlink.tar", "hard.tar", "cut.tar"] {
        assert_refused(&project, &format!("ADD {archive} /"), &[&format!("failed to unpack {archive}")]);
    }
    assert_refused(&project, "ADD whiteout.tar /", &["marks a deleted file"]);
    assert_refused(&project, "ADD sparse.tar /", &[]);
    let victim = project.host.root().join("victim");
    assert_eq!(fs::read_dir(&victim).unwrap().count(), 1);
    assert_eq!(fs::read_to_string(victim.join("f")).unwrap(), "good\n");
    assert_eq!(victim.join("f").metadata().unwrap().nlink(), 1);
}

#[test]
fn the_cache_goes_by_names_and_bytes_and_not_by_times_or_location() {
    let mut project = project("FROM base\nCOPY *.txt /t/", "echo 1 >a.txt; touch -d @1000 a.txt");
    let image = |project: &Project| project.shoal("build -q -t app .").ok();
    let first = image(&project);
    change(&project, "cp -r . ../clone");
    project.context = project.host.root().join("clone");
    assert_eq!(image(&project), first);
    change(&project, "echo 2 >a.txt; touch -d @1000 a.txt");
    assert_ne!(image(&project), first);
    change(&project, "mv a.txt b.txt");
    image(&project);
    assert_eq!(project.sh("ls /t; cat /t/*"), "b.txt\n2\n");
}

#[test]
fn a_large_copy_links_to_its_previous_version_and_leaves_that_intact() {
    let project = project("FROM base\nCOPY . /t", "seq 2000 | xargs touch; echo old >changed");
    let _ = project.shoal("build -q -t old .").ok();
    project.write("changed", "new\n");
    let _ = build(&project).expect_success();
    assert_eq!(project.sh("cd /t; stat -c %h 1 changed; echo x >1; cat changed"), "2\n1\nnew\n");
    assert_eq!(project.shoal("run --rm --network none old cat /t/1 /t/changed").ok(), "old\n");
    // Saving generates the layers again and compares them with their digests.
    let _ = project.shoal("save -o ../both.tar old app").ok();
}

/// dockerd 28.5.2 lacks `--parents`. The paths are those that `cp --parents` of coreutils 9.1
/// creates, on which the Dockerfile reference models the flag.
#[test]
fn parents_follows_a_symlink_on_the_way_to_a_source() {
    let project =
        Project::new("parents-link", "FROM base\nCOPY --parents --exclude=a/link/no a/link/d/f a/link/*o /out/\n");
    for file in ["real/d/f", "real/d/other", "real/too", "real/no", "a/other"] {
        project.write(file, "");
    }
    std::os::unix::fs::symlink("../real", project.context.join("a/link")).unwrap();
    let _ = project.build("").expect_success();
    assert_eq!(project.sh("find /out ! -type d | sort"), "/out/a/link/d/f\n/out/a/link/too\n");
}
