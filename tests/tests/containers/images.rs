//! `brickctl image`: what an import keeps, what it refuses, and what it leaves behind when it fails.

use crate::hosts::{LXC, WITHIN, must_contain, must_print};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::cluster::Cluster;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::Need;
use brickfs_tests::process::Process;
use brickfs_tests::run::{Ran, program, run};
use brickfs_tests::tree::{Detail, Tree};
use rustix::process::Signal;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// What a test of imports needs.
pub const ARCHIVES: &[Need] = &[
    Need::Root,
    Need::Fuse,
    Need::Loop,
    Need::Erofs,
    Need::Program("mkfs.erofs"),
    Need::Program("mksquashfs"),
    Need::Program("bzip2"),
    Need::Program("busybox"),
    Need::Program("xz"),
    Need::Program("zstd"),
    Need::Program("setfacl"),
    Need::Program("setfattr"),
    Need::Program("script"),
];

/// The capability and one other value contain the byte 0x0a, which ends a pax record.
const SOURCE: &str = "mkdir -p src/etc src/dev src/shared; cd src; long=$(printf %0120d 0)
    echo text >etc/file; ln etc/file link; ln -s /etc/file absolute; mkdir -p $long/$long; echo deep >$long/$long/$long
    ln -s $long/$long long-link; ln $long/$long/$long z-link; touch \"$(printf 'line\\nbreak \\377')\"
    mknod dev/null c 1 3; mknod dev/disk b 259 70000; mkfifo dev/fifo; head -c 1500000 /dev/urandom >random
    truncate -s 8M sparse; echo middle | dd of=sparse bs=1M seek=3 conv=notrunc status=none
    echo program >ping; chown 3000000:5 ping; chmod 6755 ping; chown -h 7:8 absolute
    setfattr -n security.capability -v 0x010000020a000000000000000000000000000000 ping
    setfattr -n trusted.note -v 0x610a62 etc/file; echo older >shared/older; chmod 3775 shared
    setfacl -m u:10:rw etc/file; setfacl -d -m g:10:rwx shared";
const TAR: &str = "tar --numeric-owner --xattrs --xattrs-include='*'";

/// A store on a mounted volume, and a local directory to work in.
pub struct Bench {
    pub cluster: Cluster,
    pub dir: PathBuf,
}

impl Bench {
    pub fn start(case: &Case) -> anyhow::Result<Bench> {
        Ok(Bench { cluster: Cluster::in_memory(case)?, dir: case.in_memory()? })
    }

    fn command(&self, line: &str) -> anyhow::Result<Command> {
        let programs = program("brickctl")?.parent().context("no directory")?.display().to_string();
        let mut command = Command::new("sh");
        command
            .args(["-ec", line])
            .current_dir(&self.dir)
            .env("PATH", format!("{programs}:/usr/sbin:/usr/bin:/sbin:/bin"));
        command.env("BRICKFS_STORE", self.cluster.mount().join("store")).env("BRICKFS_LXCPATH", self.dir.join("lxc"));
        command.env("TMPDIR", &self.dir);
        Ok(command)
    }

    pub fn sh(&self, line: &str) -> anyhow::Result<Ran> {
        run(&mut self.command(line)?)
    }

    pub fn image(&self, name: &str, detail: Detail) -> anyhow::Result<Tree> {
        let image = self.cluster.mount().join("store/images").join(name);
        if image.join("rootfs").exists() {
            return Tree::of(&image.join("rootfs"), detail);
        }
        self.sh(&format!("mkdir -p mounted; mount -t erofs -o loop,ro {}/rootfs.erofs mounted", image.display()))?
            .ok()?;
        let tree = Tree::of(&self.dir.join("mounted"), detail);
        self.sh("umount mounted")?.ok().and(tree)
    }

    pub fn must_be_empty(&self) -> anyhow::Result<()> {
        must_print(self.sh("find . -name 'brickfs-image-*'; cd $BRICKFS_STORE; find images staging -mindepth 1; brickctl image list -o json")?, &["[]"])
    }
}

#[test]
fn imports_and_exports_keep_all_metadata() {
    case(ARCHIVES, |case| {
        let bench = Bench::start(case)?;
        bench.sh(SOURCE)?.ok()?;
        let source = Tree::of(&bench.dir.join("src"), Detail::Everything)?;
        let archives = "gzip -1k a.tar; xz -0k a.tar; head -c 1000 a.tar | zstd >a.tar.zst; tail -c +1001 a.tar | zstd >>a.tar.zst";
        bench.sh(&format!("{TAR} --sparse -cf a.tar -C src .; {archives}"))?.ok()?;
        for (name, from) in
            [("dir", "src"), ("tar", "- <a.tar"), ("gz", "a.tar.gz"), ("xz", "a.tar.xz"), ("zst", "a.tar.zst")]
        {
            bench
                .sh(&format!(
                    "brickctl image import {name} {from} --format dir; brickctl image import {name}-file {from}"
                ))?
                .ok()?;
            bench.image(&format!("{name}-file"), Detail::Everything)?.must_equal(&source).context(name)?;
            bench.image(name, Detail::Everything)?.must_equal(&source).context(name)?;
            let used = bench.sh(&format!("stat -c %b $BRICKFS_STORE/images/{name}/rootfs/sparse"))?.ok()?;
            ensure!(used.trim().parse::<u64>()? * 512 <= 2 << 20, "{name}: the holes were filled");
            let file = if name == "dir" { "- >out.dir".to_owned() } else { format!("out.{name}") };
            bench
                .sh(&format!("brickctl image export {name} {file}; mkdir {name}; {TAR} -xpf out.{name} -C {name}"))?
                .ok()?;
            Tree::of(&bench.dir.join(name), Detail::Everything)?.must_equal(&source).context(name)?;
        }
        bench.sh("gzip -t <out.gz; xz -t <out.xz; zstd -t <out.zst; brickctl image import again out.zst")?.ok()?;
        bench.image("again", Detail::Everything)?.must_equal(&source)?;
        bench.sh(&format!("mkdir again; brickctl image export again - | {TAR} -xpC again"))?.ok()?;
        Tree::of(&bench.dir.join("again"), Detail::Everything)?.must_equal(&source)?;
        bench.sh("tar --format=gnu --sparse -cf gnu.tar -C src .; brickctl image import gnu gnu.tar")?.ok()?;
        bench.image("gnu", Detail::Contents)?.must_equal(&Tree::of(&bench.dir.join("src"), Detail::Contents)?)?;

        must_contain(&bench.sh("brickctl image export dir out.gz")?.refused(1)?, "already exists")?;
        must_contain(&bench.sh("brickctl image import dir src")?.refused(1)?, "already exists")?;
        must_contain(&bench.sh("brickctl image import loop $BRICKFS_STORE/..")?.refused(1)?, "contains the store")?;
        must_contain(
            &bench.sh("TERM=xterm script -qec 'brickctl image import shown a.tar.xz' /dev/null")?.ok()?,
            "Importing shown [",
        )
    });
}

/// A command that writes `bad.tar`, and a part of the refusal.
const BAD_ARCHIVES: [(&str, &str); 14] = [
    ("tar -cPf bad.tar --transform 's,^file,../../../../escaped,' file", "'..'"),
    ("tar -cPf bad.tar --transform \"s,^file,$PWD/outside/escaped,\" file", "absolute path"),
    ("tar -cf bad.tar --transform 's,^file,out/escaped,' out file", "through the symbolic link"),
    ("tar -cf bad.tar --transform 's,^outside$,out,' out --no-recursion outside", "through the symbolic link"),
    ("tar -cPf bad.tar --transform \"s,^file,$PWD/outside/secret,RSh\" file twin", "absolute path"),
    ("tar -cf bad.tar --transform 's,^file,out/secret,RSh' out file twin", "through the symbolic link"),
    ("tar -c file big | head -c 100000 >bad.tar", "truncated"),
    ("tar -c file big | head -c 1024 >bad.tar", "truncated"),
    ("tar -cz file | head -c -4 >bad.tar", "damaged"),
    (
        "tar -c file big | zstd >bad.tar; printf 'flip' | dd of=bad.tar bs=1 seek=90000 conv=notrunc status=none",
        "checksum",
    ),
    ("ln -s .. up; tar -cf bad.tar --transform 's,^file,up/escaped,' up file", "through the symbolic link"),
    ("tar -cf bad.tar file big; dd if=/dev/zero of=bad.tar seek=2 count=1 conv=notrunc", "is blank"),
    ("cp big bad.tar", "not a tar archive"),
    (": >bad.tar", "empty"),
];

#[test]
fn unsafe_and_damaged_archives_are_refused() {
    case(ARCHIVES, |case| {
        let bench = Bench::start(case)?;
        let files = "mkdir outside; echo secret >outside/secret; ln -s $PWD/outside out; echo x >file; ln file twin";
        bench.sh(&format!("{files}; head -c 200000 /dev/urandom >big; ln -s $PWD/outside/secret to-secret"))?.ok()?;
        let outside = Tree::of(&bench.dir.join("outside"), Detail::Everything)?;
        for (make, reason) in BAD_ARCHIVES {
            bench.sh(make)?.ok()?;
            must_contain(&bench.sh("brickctl image import bad bad.tar")?.refused(1).context(make)?, reason)
                .context(make)?;
            bench.must_be_empty()?;
        }
        bench.sh("cd $BRICKFS_STORE; mkdir -p images/photos own/images/photos; touch images/photos/1")?.ok()?;
        must_contain(
            &bench.sh("brickctl image import x outside --store $BRICKFS_STORE/own")?.refused(1)?,
            "other contents",
        )?;
        must_contain(&bench.sh("brickctl image rm photos")?.refused(1)?, "has no image.json")?;
        // A later member replaces a symbolic link and does not write through it.
        bench.sh("tar -c --transform 's,^file,to-secret,' to-secret file | brickctl image import replaced -")?.ok()?;
        must_print(
            bench.sh("brickctl image export replaced - | tar -xO ./to-secret; ls $BRICKFS_STORE/..")?,
            &["x", "store"],
        )?;
        Tree::of(&bench.dir.join("outside"), Detail::Everything)?.must_equal(&outside)
    });
}

#[test]
fn an_interrupted_import_leaves_no_image() {
    case(ARCHIVES, |case| {
        let bench = Bench::start(case)?;
        bench
            .sh("mkdir src; for n in 1 2 3; do head -c 2000000 /dev/urandom >src/$n; done; tar -cf a.tar -C src 1 2 3")?
            .ok()?;
        let archive = std::fs::read(bench.dir.join("a.tar"))?;
        let places = [("file", "."), ("dir", "$BRICKFS_STORE/images/.staging-*")];
        for (signal, (format, place)) in
            [Signal::INT, Signal::KILL].into_iter().flat_map(|signal| places.map(|place| (signal, place)))
        {
            let first_file = format!("ls {place}/brickfs-image-*/rootfs/1");
            let mut command = bench.command(&format!("exec brickctl image import half - --format {format}"))?;
            let mut import = command.stdin(Stdio::piped()).stderr(Stdio::null()).spawn()?;
            let mut input = import.stdin.take().context("no pipe")?;
            input.write_all(&archive[..3_000_000])?;
            eventually_ok("the import has begun", WITHIN, || bench.sh(&first_file)?.ok())?;
            // Another import's clean-up leaves a live one alone.
            bench.sh(&format!("brickctl image import other src; brickctl image rm other; {first_file}"))?.ok()?;
            Process::open(import.id())?.signal(signal)?;
            drop(input);
            ensure!(!import.wait()?.success(), "half an archive was imported");
            must_print(bench.sh("brickctl image list -o json")?, &["[]"])?;
            if signal == Signal::INT {
                bench.must_be_empty()?;
            }
        }
        // Releases up to 0.3 leave this behind.
        bench.sh("cd $BRICKFS_STORE/staging; mkdir 0123456789abcdef; touch 0123456789abcdef.lock")?.ok()?;
        bench.sh("brickctl image import half a.tar; brickctl image rm half")?.ok()?;
        bench.must_be_empty()
    });
}

/// Wrappers give the installed `mkfs.erofs` the help texts and defaults of other releases.
#[test]
fn mkfs_erofs_must_keep_times_and_is_given_a_block_size() {
    case(ARCHIVES, |case| {
        let bench = Bench::start(case)?;
        bench
            .sh("mkdir src; touch -d @1000 src/a; touch -d @-5000 src/b; brickctl image import i src --format dir")?
            .ok()?;
        let tools = case.on_disk()?;
        let with_wrapper = |body: &str, command: &str| {
            std::fs::write(tools.join("mkfs.erofs"), format!("#!/bin/bash\nPATH=${{PATH#*:}}\n{body}\n"))?;
            bench.sh(&format!("chmod +x {0}/mkfs.erofs; PATH={0}:$PATH brickctl image {command}", tools.display()))
        };
        for (body, reason) in [
            (r#"mkfs.erofs --ignore-mtime "$@" 2>&1 | sed /-mtime/d"#, "install erofs-utils 1.5"),
            (r#"mkfs.erofs -T0 "$@""#, "has changed modification times"),
        ] {
            for command in ["import new src", "convert i"] {
                must_contain(&with_wrapper(body, command)?.refused(1)?, reason)?;
            }
            must_print(bench.sh("cd $BRICKFS_STORE/images; ls -A; ls -A i")?, &["i", "image.json", "rootfs"])?;
        }
        with_wrapper(r#"echo ' -b#  block size'; echo "$@" >arguments; mkfs.erofs ${@#-b4096}"#, "convert i")?.ok()?;
        must_contain(&bench.sh("cat arguments")?.ok()?, "-b4096")?;
        bench.image("i", Detail::Everything)?.must_equal(&Tree::of(&bench.dir.join("src"), Detail::Everything)?)
    });
}

#[test]
fn an_lxc_container_is_imported_with_its_own_ids() {
    case(LXC, |case| {
        let bench = Bench::start(case)?;
        let define = "mkdir -p lxc/plain/rootfs lxc/mapped/rootfs lxc/layered/delta; echo 1 >lxc/plain/rootfs/one
            echo \"lxc.rootfs.path = dir:$PWD/lxc/plain/rootfs\" >lxc/plain/config
            echo 2 >lxc/layered/delta/two
            echo \"lxc.rootfs.path = overlay:$PWD/lxc/plain/rootfs:$PWD/lxc/layered/delta\" >lxc/layered/config
            cd lxc/mapped; echo 3 >rootfs/three; chown 100000:200000 rootfs; chown 100033:200034 rootfs/three
            setfacl -m u:100005:r rootfs/three
            printf 'lxc.rootfs.path = %s\\nlxc.idmap = u 0 100000 65536\\nlxc.idmap = g 0 200000 65536\\n' $PWD/rootfs >config";
        bench.sh(define)?.ok()?;
        bench.sh("for name in plain layered; do brickctl image import $name $name --format dir; done; brickctl image import mapped lxc/mapped --format dir")?.ok()?;
        let check = "cd $BRICKFS_STORE/images; cat plain/rootfs/* layered/rootfs/*; cd mapped/rootfs
            stat -c %u:%g . three; getfacl -n three | grep user:.:";
        must_print(bench.sh(check)?, &["1", "1", "2", "0:0", "33:34", "user:5:r--"])?;
        must_contain(&bench.sh("brickctl image import none absent")?.refused(1)?, "no such container")
    });
}
