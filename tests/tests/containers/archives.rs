//! The kinds of archives and images that an import accepts, and who can read an export.

use crate::hosts::{must_contain, must_print};
use crate::images::{ARCHIVES, Bench};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::tree::{Detail, Tree};

const ROOT: &str = "mkdir -p rootfs/etc rootfs/usr/sbin; ln -s usr/sbin rootfs/sbin; echo init >rootfs/sbin/init
    echo long >rootfs/etc/$(printf %0120d 0); echo architecture: $(uname -m) >metadata.yaml
    for n in $(seq 30); do echo $n | dd of=rootfs/sparse bs=64k seek=$n status=none; done";

/// Commands that print `rootfs` in some form.
const FORMS: [&str; 15] = [
    "tar -c rootfs",
    "tar -cJ metadata.yaml rootfs",
    "tar -cjC rootfs .",
    "tar -czC rootfs .; head -c 5000 /dev/zero",
    "tar -cC rootfs . >whole; head -c 999 whole | bzip2; tail -c +1000 whole | bzip2",
    "tar -cC rootfs -V label .",
    "tar -cC rootfs -V label --posix .",
    "tar -cC rootfs -g $PWD/snapshot .",
    "tar -cSC rootfs --format=gnu .",
    "tar -cSC rootfs --posix --sparse-version=0.0 .",
    "tar -cSC rootfs --posix --sparse-version=0.1 .",
    "tar -cC rootfs --posix --pax-option=SCHILY.xattr.com.apple.quarantine:=1 .",
    "tar -cC rootfs etc sparse --no-recursion usr usr/sbin sbin sbin/init",
    "tar -c --transform s,metadata.yaml,etc, metadata.yaml -C rootfs .",
    "mksquashfs rootfs squashed -quiet -no-progress >&2; cat squashed",
];

#[test]
fn every_form_of_a_root_file_system_gives_the_same_image() {
    case(ARCHIVES, |case| {
        let bench = Bench::start(case)?;
        bench.sh(ROOT)?.ok()?;
        let source = Tree::of(&bench.dir.join("rootfs"), Detail::Contents)?;
        for (index, form) in FORMS.iter().enumerate() {
            let said = bench.sh(&format!("({form}) >input; brickctl image import i{index} input 2>&1"))?.ok()?;
            ensure!(!said.contains("/sbin/init"), "{form}: {said}");
            bench.image(&format!("i{index}"), Detail::Contents)?.must_equal(&source).context(*form)?;
        }
        bench.sh("tar -c rootfs | brickctl image import dir - --format dir")?.ok()?;
        bench.sh("mkdir out; brickctl image export dir - | busybox tar -xC out")?.ok()?;
        Tree::of(&bench.dir.join("out"), Detail::Contents)?.must_equal(&source)?;
        must_contain(&bench.sh("brickctl image import etc rootfs/etc 2>&1")?.ok()?, "has no /sbin/init")?;
        must_contain(&bench.sh("tar -c metadata.yaml | brickctl image import x -")?.refused(1)?, "only the metadata")?;
        must_contain(&bench.sh("head -c 200 squashed | brickctl image import x -")?.refused(1)?, "cannot be unpacked")?;

        let huge = "truncate -s 400G rootfs/lastlog; echo end >>rootfs/lastlog; tar -cS rootfs | brickctl image import huge - 2>&1";
        must_contain(&bench.sh(huge)?.ok()?, "stored as a directory")?;
        must_print(bench.sh("brickctl image export huge - | tar -x ./lastlog; tail -c 4 lastlog")?, &["end"])
    });
}

/// Two layers, as an OCI layout with a nested index and as the output of an older `docker save`.
const LAYERS: &str = r#"mkdir -p 1/etc/gone 1/opaque/sub 1/was-dir/sub 1/run 2/etc 2/opaque/sub 2/was-file 2/link oci/blobs/sha256 docker
    touch 1/etc/kept 1/etc/gone/file 1/opaque/old 1/opaque/sub/old 1/was-file; ln -s /run 1/link
    touch 2/etc/.wh.gone 2/opaque/sub/new 2/opaque/.wh..wh..opq 2/was-dir 2/was-file/new 2/link/through
    tar -cf docker/1.tar -C 1 .; tar -cf docker/2.tar -C 2 etc opaque/sub opaque/.wh..wh..opq was-dir was-file link/through
    echo '[{"Layers":["1.tar","2.tar"]}]' >docker/manifest.json
    blob() { file=$(mktemp -p .); cat >$file; sum=$(sha256sum <$file | cut -c -64); mv $file oci/blobs/sha256/$sum
        echo "{\"digest\":\"sha256:$sum\"}"; }
    manifest=$(echo "{\"layers\":[$(gzip <docker/1.tar | blob),$(blob <docker/2.tar)]}" | blob)
    other='{"digest":"sha256:0","platform":{"os":"unknown","architecture":"unknown"}}'
    echo "{\"manifests\":[$(echo "{\"manifests\":[$other,$manifest]}" | blob)]}" >oci/index.json; echo {} >oci/oci-layout"#;

#[test]
fn layers_are_merged_with_their_whiteouts() {
    case(ARCHIVES, |case| {
        let bench = Bench::start(case)?;
        bench.sh(LAYERS)?.ok()?;
        for import in ["brickctl image import i oci", "tar -czC docker . | brickctl image import i - --format dir"] {
            let list = "brickctl image export i - | tar -tv | awk '/^-/ {print $NF}'; brickctl image rm i >&2";
            let files = ["./etc/kept", "./opaque/sub/new", "./run/through", "./was-dir", "./was-file/new"];
            must_print(bench.sh(&format!("{import} >&2; {list}"))?, &files)?;
        }
        for (damage, source, reason) in [
            ("echo >>oci/blobs/sha256/$(sha256sum <docker/2.tar | cut -c -64)", "oci", "checksum"),
            ("echo '{\"manifests\":[]}' >oci/index.json", "oci", "lists no image"),
            ("touch .wh...; tar -cf docker/2.tar .wh...", "docker", "not a valid whiteout"),
            ("ln -sf $PWD/docker/1.tar docker/2.tar", "docker", "No such file"),
        ] {
            must_contain(&bench.sh(&format!("{damage}; brickctl image import i {source}"))?.refused(1)?, reason)?;
            bench.must_be_empty()?;
        }
        Ok(())
    });
}

/// `image OS ARCHITECTURE` wraps the layer on its standard input as the directories `oci` and `docker`.
const BUILDER: &str = r#"digest() { sha256sum <$1 | cut -c -64; }
    blob() { cp $1 oci/blobs/sha256/$(digest $1); printf '{"digest":"sha256:%s"}' $(digest $1); }
    image() { mkdir -p oci/blobs/sha256 docker; cat >docker/layer.tar; gzip <docker/layer.tar >layer.gz
        printf '{"os":"%s","architecture":"%s","rootfs":{"diff_ids":["sha256:%s"]}}' \
            ${1:-linux} ${2:-$(uname -m)} $(digest docker/layer.tar) >docker/config
        echo '[{"Config":"config","Layers":["layer.tar"]}]' >docker/manifest.json
        printf '{"config":%s,"layers":[%s]}' $(blob docker/config) $(blob layer.gz) >manifest
        printf '{"manifests":[%s]}' $(blob manifest) >oci/index.json; echo {} >oci/oci-layout; }
    mkdir -p src outside; echo data >src/a; ln -f src/a src/b; echo data >src/.wh.c; ln -sfn $PWD/outside src/out"#;

#[test]
fn layers_of_common_builders_are_imported_inside_the_image() {
    case(ARCHIVES, |case| {
        let bench = Bench::start(case)?;
        for (layer, member) in [
            ("tar -cPC src --no-recursion --transform 's,^[.]$,/,' . a", "a"),
            ("tar -cP $PWD/src/a $PWD/src/b --transform s,/src/,/outside/,", "$PWD/outside/b"),
            ("tar -cPC src out a --transform 's,^a,//out/a,'", "$PWD/outside/a"),
            ("tar -cC src a | head -c 517", "a"),
            ("tar -cC src a | head -c 1024", "a"),
        ] {
            let script = format!(
                "{BUILDER}; {layer} | image; for form in oci docker; do brickctl image import i $form --format dir >&2
                cat $BRICKFS_STORE/images/i/rootfs/{member}; brickctl image rm i >&2; done; ls -A outside"
            );
            must_print(bench.sh(&script)?, &["data", "data"]).context(layer)?;
        }
        Ok(())
    });
}

#[test]
fn foreign_truncated_and_escaping_images_are_refused() {
    case(ARCHIVES, |case| {
        let bench = Bench::start(case)?;
        let lxd = "mkdir lxd; cp -a src lxd/rootfs; echo 'architecture: \"mips\"' >lxd/metadata.yaml";
        for (make, forms, reason) in [
            ("tar -c src | image linux mips", "oci docker", "architecture \"mips\""),
            ("tar -c src | image windows", "oci docker", "for \"windows\""),
            (lxd, "lxd", "architecture \"mips\""),
            ("tar -cC src a | head -c 516 | image", "oci docker", "truncated"),
            ("tar -cC src a .wh.c | head -c 1538 | image", "oci", "truncated"),
            ("tar -cC src a b | head -c 1100 | image", "oci", "truncated"),
            ("tar -cC src --posix a b | head -c 3072 | image", "oci", "truncated"),
            ("tar -cC src a b | image; truncate -s 1024 docker/layer.tar", "docker", "checksum"),
            ("tar -cC src a b | head -c 1024 | image; echo {} >docker/config", "docker", "truncated"),
            ("tar -cPC src a --transform s,^,/../, | image", "oci", "'..'"),
            ("tar -cPC src a b --transform s,^,$PWD/src/,RSh | image", "oci", "hard link"),
        ] {
            bench.sh(&format!("{BUILDER}; {make}"))?.ok()?;
            for form in forms.split(' ') {
                let refusal = bench.sh(&format!("brickctl image import i {form}"))?.refused(1).context(make)?;
                must_contain(&refusal, reason).context(make)?;
            }
        }
        bench.must_be_empty()
    });
}

#[test]
fn acls_in_text_form_are_kept() {
    case(ARCHIVES, |case| {
        let bench = Bench::start(case)?;
        let script = "mkdir -p src/etc out; echo daemon:x:77:77::/: >src/etc/passwd; touch src/a; chmod 600 src/a
            setfacl -m u:1234:rw,u:daemon:r src/a; setfacl -d -m g:4321:rx src/etc
            tar --acls --sort=name -c src | brickctl image import i - >&2
            brickctl image export i - | tar --xattrs --xattrs-include='*' -xC out
            getfacl -cn out/a | grep .; getfacl -cn out/etc out/etc/passwd | grep 4321";
        let expected = "user::rw- user:77:r-- user:1234:rw- group::--- mask::rw- other::--- default:group:4321:r-x";
        must_print(bench.sh(script)?, &expected.split(' ').collect::<Vec<_>>())
    });
}

#[test]
fn unusual_trees_keep_every_file_in_its_place() {
    case(ARCHIVES, |case| {
        let bench = Bench::start(case)?;
        for (name, path) in [("a", "opt/app/bin/server"), ("b", "lost+found/12"), ("c", "srv/lost+found.db")] {
            let import = format!("install -D /dev/null {name}/{path}; brickctl image import {name} {name} >&2");
            bench.sh(&format!("{import}; brickctl image export {name} - | tar -t ./{path}"))?.ok()?;
        }
        must_contain(&bench.sh("brickctl image convert b")?.refused(1)?, "lost+found/12")
    });
}
