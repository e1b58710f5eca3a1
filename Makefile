# BrickFS. 'make try' ends with a mounted volume, 'make test' runs the main tests; both as root.

PREFIX ?= /usr/local
DESTDIR ?=
LXC_FILES = $(PREFIX)/share/brickfs/lxc
SHARE = $(DESTDIR)$(PREFIX)/share
CARGO ?= cargo
VERSION := $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
# Earlier releases build only these.
MAIN_BINARIES := brickd brickfs brickctl
BINARIES := $(MAIN_BINARIES) brickfs-gluster-copy
HELPERS := mount.brickfs umount.fuse.brickfs
UNITS := brickd.service brickfs-mirror@.service
PROGRAMS := -p brickfs-server -p brickfs-client-fuse -p brickfs-cli -p brickfs-gluster-copy
# mount(8) looks for brickfs in these directories only.
MOUNT_PATH := /usr/sbin /usr/bin /sbin /bin
SOAK_ROUNDS ?= 10
LIFETIME_SECONDS ?= 7200
SIM_SEEDS ?= 10000

# A directory with programs that install, deb, rpm, image, and the tests of the kernel and of deployments take instead of
# building them.
INSTALL_FROM ?=
# Where 'make deb' puts the packages, and further options for cargo-deb, such as --fast or --deb-revision 2.
DEB_DIR ?= target/debian
DEB_FLAGS ?=
# The same for 'make rpm' and rpmbuild, such as --define 'brickfs_release 2'.
RPM_DIR ?= target/rpm
RPM_FLAGS ?=
# For another architecture than this machine's, 'make deb' and 'make rpm' need its Rust target, its programs in INSTALL_FROM,
# and this machine's programs, which write the manual pages.
TARGET ?=
NATIVE_FROM ?= $(or $(INSTALL_FROM),target/release)
STRIP = $(if $(TARGET),$(subst -unknown-,-,$(TARGET))-)strip
# Where 'make dist' puts a release, the GnuPG key that signs it (by default GnuPG's own choice), and the programs.
DIST_DIR ?= target/dist
SIGNING_KEY ?=
ARM64 := aarch64-unknown-linux-gnu
AMD64_FROM ?=
ARM64_FROM ?=
# The name of the image that 'make image' builds for Kubernetes, and its archive.
IMAGE ?= brickfs:$(VERSION)
IMAGE_ARCHIVE ?= target/brickfs-image.tar

# PROGRAM:PACKAGE. A Debian package counts as missing when its program, or the file with this path, is.
RUN_PACKAGES := fusermount3:fuse3 nft:nftables mkfs.erofs:erofs-utils mkfs.ext4:e2fsprogs
TEST_PACKAGES := getfattr:attr getfacl:acl losetup:mount mkfs.xfs:xfsprogs mkfs.btrfs:btrfs-progs fio:fio git:git \
  sqlite3:sqlite3 dbench:dbench strace:strace ip:iproute2 rsync:rsync lxc-start:lxc newuidmap:uidmap \
  xz:xz-utils zstd:zstd faketime:faketime python3:python3 mksquashfs:squashfs-tools bzip2:bzip2 \
  mdb_load:lmdb-utils fincore:util-linux-extra
SYSTEM_PACKAGES := stress-ng:stress-ng dpkg-shlibdeps:dpkg-dev chromium:chromium debootstrap:debootstrap \
  smbclient:smbclient nfs-ls:libnfs-utils rpmbuild:rpm
DIST_PACKAGES := aarch64-linux-gnu-gcc:gcc-aarch64-linux-gnu /usr/aarch64-linux-gnu/include/stdio.h:libc6-dev-arm64-cross \
  dpkg-shlibdeps:dpkg-dev apt-ftparchive:apt-utils rpmbuild:rpm xz:xz-utils gpg:gpg gpg-agent:gpg-agent
# The NFS and SMB servers, which are unpacked instead of installed.
GATEWAY_PACKAGES := nfs-ganesha nfs-ganesha-vfs rpcbind samba samba-common-bin samba-vfs-modules
# GlusterFS, whose bricks the adoption test takes over. It is unpacked too.
GLUSTERFS_PACKAGES := glusterfs-server glusterfs-client glusterfs-cli glusterfs-common
# What 'make kubernetes-test' runs, from conda-forge and from Debian. All of it is unpacked into target/tools.
KUBERNETES_CONDA := kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34 etcd grpcurl
KUBERNETES_DEBIAN := containerd runc busybox-static

# The test runner, and the POSIX test suites that 'make test' runs.
NEXTEST_VERSION := 0.9.155
PJDFSTEST_VERSION := 0.2.2
FSX_VERSION := 0.3.2
CARGO_DEB_VERSION := 3.8.0
CARGO_DENY_VERSION := 0.22.3
# What 'make lint' checks the Python scripts with; pip installs them into a virtual environment.
PYTHON_LINTERS := ruff==0.17.8 mypy==2.5.0
PYTHON_SCRIPTS := benches/scripts tests/tests
# What 'make fuzz' runs its fuzzers with, and for how long each.
CARGO_FUZZ_VERSION := 0.13.2
FUZZERS := wire set_question effect_log brick_format brick_orders cluster_state security
FUZZ_SECONDS ?= 600
FUZZ_DIR := target/fuzz
# The address sanitizer needs a nightly compiler; panics, hangs and hunger for memory are found without it.
FUZZ_RUN = $(if $(shell rustup toolchain list 2>/dev/null | grep '^nightly-[a-z]'),rustup run nightly cargo fuzz run,$(CARGO) fuzz run --sanitizer none)
TOOLS := target/tools
# The commits of the releases that 'make upgrade-test' builds: 6cc6677d is 0.5.0, a2e22de7 is 0.4.0, 83c2627 is 0.3.0, 2a782fa is 0.2.0.
PREVIOUS_RELEASE := 6cc6677d a2e22de7
RELEASE_CHECKS := soak-test upgrade-test kubernetes-test kernel-test dist-test ansible-test docker-test vm-test
# Has benchmarks alone, whose library takes long to build.
NOT_TESTED := --exclude brickfs-benches
# With an example among its targets, Cargo resolves the features as it does for tests, which then rebuild no dependency.
BUILD := $(CARGO) build --workspace $(NOT_TESTED) --bins --example released_api
OPTIMISED := --config .config/optimised.toml
# Debian keeps the server's programs out of PATH, below a directory of their version.
POSTGRESQL := $(if $(wildcard /usr/lib/postgresql/*/bin/pg_amcheck),,$(TOOLS)/postgresql)

.PHONY: help run-deps deps system-deps downloads tools system-tools nextest deb-tools rpm-tools fuzz-tools root build \
  build-optimised release try test test-system release-check $(RELEASE_CHECKS) check lint lint-scripts reference \
  verify fix audit bench sim fuzz soak lifetime image deb rpm dist-deps dist-check release-arm64 dist install uninstall clean
# Only one apt-get can run at a time, and Cargo uses all cores by itself.
.NOTPARALLEL:

help:
	@echo "make try       a playground: three nodes, four bricks, two replicas, mounted on /mnt/brickfs (as root)"
	@echo "make build     build unoptimised programs into target/debug; 'make build-optimised' builds those of the tests"
	@echo "make release   build the fully optimised programs, into target/release"
	@echo "make test      run the unit tests, the simulator, and tests with real processes in every area (as root)"
	@echo "make test-system  run the other tests of CI: long fault tests, gateways, packages and the manual (as root)"
	@echo "               With either command, these variables select among the tests of both:"
	@echo "  CRATE=store  one crate's unit tests"
	@echo "  AREA=posix   one area: $(notdir $(wildcard tests/tests/*)) unit"
	@echo "  TEST=text    the tests with this text in their name"
	@echo "               A test that this machine cannot run is skipped; with ALLOWED_SKIPS= it fails."
	@echo "make release-check  run these tests, which CI leaves out (as root):"
	@echo "  make soak-test        each soak_ test once"
	@echo "  make upgrade-test     build earlier releases from git history, and upgrade a cluster from each"
	@echo "  make kubernetes-test  the image and the manifests under a real kubelet (needs micromamba and cgroup v1)"
	@echo "  make kernel-test      a smoke test, outages, open readers, disk flushes and ZFS on Debian 12's own kernel, in qemu"
	@echo "  make dist-test        'make dist', apt on fresh Debian roots, and the arm64 programs in qemu"
	@echo "  make ansible-test     ansible-lint, and the role on the manual's machines"
	@echo "  make docker-test      the page on Docker, Compose and Swarm, with a real engine (needs micromamba)"
	@echo "  make vm-test          the page on virtual machines, with qemu and libvirt"
	@echo "make check     lint, then run the unit tests, simulations and style checks that need no root"
	@echo "make lint      check formatting, run clippy, and check the Python scripts with ruff and mypy"
	@echo "make audit     check the dependencies' advisories, licences and sources (needs access to github.com)"
	@echo "make reference regenerate docs/reference.md from the programs' help"
	@echo "make verify    lint, build the API documentation, and run 'make test' and 'make test-system'"
	@echo "make fix       apply formatting and clippy's suggestions"
	@echo "make bench     run the speed_ tests on the release build, then the microbenchmarks (as root)"
	@echo "make soak      run the tests at full length SOAK_ROUNDS (10) times, then the fuzzers; with AREA or TEST, only those tests"
	@echo "make lifetime  run the lifetime test for LIFETIME_SECONDS (7,200) with a random seed (as root)"
	@echo "make sim       SIM_SEEDS (10,000) simulated histories of a whole volume, as many of one set, and the scripts at full length"
	@echo "make fuzz      run each fuzzer for FUZZ_SECONDS (600)"
	@echo "make tools     install what 'make test' needs; 'make system-tools' adds what 'make test-system' needs (as root)"
	@echo "make deb       build the server, client and CLI packages for Debian into $(DEB_DIR)"
	@echo "make rpm       build the same packages for Fedora and RHEL into $(RPM_DIR)"
	@echo "make dist      build a signed release for amd64 and arm64 into $(DIST_DIR) (on Debian 12 for x86-64)"
	@echo "make image     build the container image IMAGE for Kubernetes into $(IMAGE_ARCHIVE)"
	@echo "make install   programs to DESTDIR/PREFIX/bin, manual to DESTDIR/PREFIX/share/doc, mount helpers to DESTDIR/sbin"
	@echo "make uninstall, make clean"

root:
	@test "$$(id -u)" = 0 || { echo "BrickFS mounts and keeps owners on its bricks: run this as root" >&2; exit 1; }

# Sets the shell variable 'missing' to those of these PROGRAM:PACKAGE pairs' packages that are not installed.
find_missing = missing=""; for pair in $(1); do \
  command -v "$${pair%%:*}" >/dev/null 2>&1 || [ -f "/$${pair%%:*}" ] || missing="$$missing $${pair\#*:}"; done
APT_GET := DEBIAN_FRONTEND=noninteractive apt-get -y -qq --no-install-recommends -o Dpkg::Options::=--force-confold
APT_INSTALL := $(APT_GET) install
# The libraries that these packages depend on, one on each line, with the versions that they require.
libraries_of = apt-cache show --no-all-versions $(1) | sed -n 's/^Depends://p' | tr , '\n' | sed -n 's/^ lib/lib/p' | sort -u
# Installs the libraries named on standard input. One that is too old is upgraded, and apt may upgrade related packages too.
APT_SATISFY := $(APT_GET) satisfy "$$(paste -sd,)" >/dev/null

install_missing = [ -z "$$missing" ] || { \
  [ "$$(id -u)" = 0 ] || { echo "missing packages:$$missing; run 'make $@' as root to install them" >&2; exit 1; }; \
  echo "installing:$$missing"; apt-get update -qq && $(APT_INSTALL) $$missing; }

# What 'make try' needs.
run-deps:
	@export PATH="$$PATH:/usr/sbin:/sbin"; $(call find_missing,$(RUN_PACKAGES)); $(install_missing)

# Debian's lxc starts a bridge with NAT on the host unless /etc/default/lxc-net says otherwise, so that file is written
# first. The tests need a statically linked busybox.
deps:
	@export PATH="$$PATH:/usr/sbin:/sbin"; $(call find_missing,$(RUN_PACKAGES) $(TEST_PACKAGES)); \
	if ! command -v busybox >/dev/null || ldd "$$(command -v busybox)" >/dev/null 2>&1; then \
	  missing="$$missing busybox-static"; \
	fi; \
	case "$$(id -u):$$missing " in 0:*" lxc "*) \
	  [ -e /etc/default/lxc-net ] || echo 'USE_LXC_BRIDGE="false"' > /etc/default/lxc-net ;; esac; \
	$(install_missing)

system-deps: deps
	@export PATH="$$PATH:/usr/sbin:/sbin"; $(call find_missing,$(SYSTEM_PACKAGES)); $(install_missing)

# PostgreSQL is unpacked, because its package would create a user, databases and a service on this machine. Only the
# libraries that it links to are installed.
$(TOOLS)/postgresql:
	@echo "unpacking: PostgreSQL (in $@)"
	@set -e; apt-get update -qq; \
	version="$$(apt-cache depends postgresql | sed -n 's/.*Depends: postgresql-\([0-9]*\)$$/\1/p')"; \
	packages="postgresql-$$version postgresql-client-$$version"; \
	{ echo tzdata; $(call libraries_of,$$packages) | grep -v llvm; } | $(APT_SATISFY); \
	rm -rf $@.new; mkdir -p $@.new; cd $@.new; \
	apt-get download -qq -o APT::Sandbox::User=root $$packages; \
	for package in *.deb; do dpkg-deb -x "$$package" .; rm "$$package"; done
	@mv $@.new $@

# Builds what is missing of these, NAME:VERSION, into target/tools. They share a build directory, and only fsx, which
# compares every byte that it reads, is optimised.
TOOL_PROFILE := --debug --config profile.dev.debug=false --config profile.dev.debug-assertions=false \
  --config profile.dev.overflow-checks=false --config profile.dev.package.fsx.opt-level=2
define install_tools
	@built=""; for tool in $(1); do \
	  name="$${tool%%:*}"; version="$${tool#*:}"; \
	  if [ ! -x "$(TOOLS)/bin/$$name" ]; then \
	    echo "installing: $$name $$version (in $(TOOLS))"; \
	    CARGO_TARGET_DIR=$(TOOLS)/build $(CARGO) install -q "$$name" --version "$$version" --locked --root $(TOOLS) \
	      $(TOOL_PROFILE) $(2) || exit 1; \
	    built=yes; \
	  fi; \
	done; \
	[ -z "$$built" ] || rm -rf $(TOOLS)/build
endef

# The tools of 'make test-system' that need no compiler.
downloads: system-deps $(POSTGRESQL) $(TOOLS)/bin/promtool $(TOOLS)/debian.tar $(TOOLS)/machine \
  $(TOOLS)/gateways $(TOOLS)/dovecot $(TOOLS)/glusterfs

system-tools: tools deb-tools downloads

tools: deps nextest
	$(call install_tools,pjdfstest:$(PJDFSTEST_VERSION) fsx:$(FSX_VERSION))

nextest:
	$(call install_tools,$(shell cargo-nextest nextest show-config version >/dev/null 2>&1 || echo cargo-nextest:$(NEXTEST_VERSION)))

# Without its default features cargo-deb runs the system's xz instead of compiling one.
deb-tools:
	$(call install_tools,cargo-deb:$(CARGO_DEB_VERSION),--no-default-features)

# Only the program is unpacked, because Debian's package would start a Prometheus server on this machine. Since Debian 13,
# promtool has a package of its own.
$(TOOLS)/bin/promtool:
	@echo "unpacking: promtool (in $(TOOLS))"
	@rm -rf $(TOOLS)/promtool && mkdir -p $(TOOLS)/promtool $(TOOLS)/bin
	@cd $(TOOLS)/promtool && apt-get update -qq && \
	  { apt-get download -qq -o APT::Sandbox::User=root promtool 2>/dev/null || \
	    apt-get download -qq -o APT::Sandbox::User=root prometheus; } && \
	  dpkg-deb -x *.deb . && mv usr/bin/promtool ../bin/
	@rm -rf $(TOOLS)/promtool

# Debian's packages would start these servers on this machine, so only their libraries are installed. Samba's programs
# work only with the same version of its libraries, so those are unpacked too. The libraries of GlusterFS are only
# unpacked, and their names depend on Debian's release.
GLUSTERFS_LIBRARY := '^lib\(gf\|gluster\)'
$(TOOLS)/gateways: SERVERS := $(GATEWAY_PACKAGES) samba-libs
$(TOOLS)/gateways: LIBRARIES := libldb2 libwbclient0
$(TOOLS)/dovecot: SERVERS := dovecot-core
$(TOOLS)/glusterfs: SERVERS := $(GLUSTERFS_PACKAGES)
$(TOOLS)/glusterfs: LIBRARIES := $$($(call libraries_of,$(GLUSTERFS_PACKAGES)) | grep $(GLUSTERFS_LIBRARY) | cut -d' ' -f1 | uniq)
$(TOOLS)/gateways $(TOOLS)/dovecot $(TOOLS)/glusterfs:
	@echo "unpacking: $(SERVERS) (in $@)"
	@apt-get update -qq && $(call libraries_of,$(SERVERS) $(LIBRARIES)) | grep -v $(GLUSTERFS_LIBRARY) | $(APT_SATISFY)
	@set -e; rm -rf $@.new; mkdir -p $@.new; cd $@.new; \
	apt-get download -qq -o APT::Sandbox::User=root $(SERVERS) $(LIBRARIES); \
	for package in *.deb; do dpkg-deb -x "$$package" .; rm "$$package"; done; \
	[ ! -d sbin ] || mv sbin/* usr/sbin/
	@mv $@.new $@

# The system that the container tests boot: this machine's release from its configured mirror, and packages to install.
# debootstrap mounts /proc in the new root, so it gets a mount namespace of its own.
$(TOOLS)/debian.tar:
	@echo "bootstrapping: Debian (in $@)"
	@set -e; export PATH="$$PATH:/usr/sbin:/sbin"; . /etc/os-release; mkdir -p $(TOOLS); apt-get update -qq; \
	mirror="$$(apt-get download --print-uris hello | sed -n "s|^'\(.*\)/pool/.*|\1|p")"; \
	work="$$(mktemp -d -p /var/tmp)"; trap 'rm -rf --one-file-system "$$work"' EXIT; \
	unshare --mount debootstrap --variant=minbase --include=systemd-sysv,dbus "$$VERSION_CODENAME" "$$work/root" "$$mirror" \
	  >"$$work/log" 2>&1 || { tail "$$work/log" >&2; exit 1; }; \
	(cd "$$work/root/root"; mv ../var/cache/apt/archives/passwd_*.deb .; apt-get download -qq -o APT::Sandbox::User=root hello); \
	rm -f "$$work"/root/var/cache/apt/archives/*.deb "$$work"/root/var/lib/apt/lists/*_*; \
	tar --numeric-owner --xattrs --xattrs-include='*' -cf $@.new -C "$$work/root" .; mv $@.new $@

# The root file system of the machines on which the tests run the manual's procedures.
$(TOOLS)/machine: tests/tests/project/manual/image.sh $(TOOLS)/debian.tar
	@echo "preparing: Debian for the manual's tests (in $@)"
	@apt-get update -qq && $^ $@

fuzz-tools:
	$(call install_tools,cargo-fuzz:$(CARGO_FUZZ_VERSION))

build:
	$(BUILD)

build-optimised:
	$(BUILD) $(OPTIMISED)

release:
	$(CARGO) build --release $(PROGRAMS)

try: root run-deps build
	target/debug/brickctl playground start --nodes 3 --bricks 4 --replica 2 --volume demo --mount /mnt/brickfs \
	  --dir /var/tmp/brickfs-playground

test: root $(if $(CRATE),deps nextest,tools)
	@status=0; SUITE=main tests/run.sh || status=$$?; \
	echo "'make test-system' runs the other tests of CI: long fault tests, gateways, packages and the manual."; \
	echo "'make release-check' runs the soak, upgrade, kernel and deployment tests."; \
	exit $$status

test-system: root system-tools
	@SUITE=system tests/run.sh --profile system

# Each part runs even if an earlier one has failed.
release-check: root
	@failed=""; for part in $(RELEASE_CHECKS); do $(MAKE) $$part || failed="$$failed $$part"; done; \
	[ -z "$$failed" ] || { echo "these parts have failed:$$failed" >&2; exit 1; }

soak-test: root system-tools
	@SOAK=1 SUITE=soak TEST="$(or $(TEST),soak_)" tests/run.sh --profile soak

kernel-test: root deps $(if $(INSTALL_FROM),,build-optimised)
	tests/kernel/run.sh "$(or $(INSTALL_FROM),target/debug)" $(TOOLS)/kernel

ansible-test: root system-deps $(TOOLS)/machine $(if $(INSTALL_FROM),,build-optimised)
	@$(call find_missing,jq:jq ssh:openssh-client gpg:gpg gpg-agent:gpg-agent apt-ftparchive:apt-utils); \
	python3 -c "import ensurepip" 2>/dev/null || missing="$$missing python3-venv"; $(install_missing)
	rm -rf $(TOOLS)/ansible/packages
	$(MAKE) deb INSTALL_FROM="$(or $(INSTALL_FROM),target/debug)" DEB_DIR=$(TOOLS)/ansible/packages DEB_FLAGS=--fast
	tests/ansible/run.sh $(TOOLS)/ansible/packages $(TOOLS)/ansible

docker-test: root system-deps $(TOOLS)/machine $(if $(INSTALL_FROM),,build-optimised)
	tests/docker/run.sh "$(or $(INSTALL_FROM),target/debug)" $(TOOLS)/docker

vm-test: root deps $(if $(INSTALL_FROM),,build-optimised)
	@$(call find_missing,jq:jq qemu-img:qemu-utils); $(install_missing)
	tests/vm/run.sh "$(or $(INSTALL_FROM),target/debug)" $(TOOLS)/kernel

check: lint nextest
	@ALLOWED_SKIPS= tests/run.sh --profile check

lint: lint-scripts
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets -- -D warnings

lint-scripts:
	@test -x $(TOOLS)/python/bin/pip || python3 -m venv $(TOOLS)/python
	@$(TOOLS)/python/bin/pip install --quiet --disable-pip-version-check $(PYTHON_LINTERS)
	$(TOOLS)/python/bin/ruff format --no-cache --check $(PYTHON_SCRIPTS)
	$(TOOLS)/python/bin/ruff check --no-cache $(PYTHON_SCRIPTS)
	$(TOOLS)/python/bin/mypy --strict --cache-dir $(TOOLS)/python/cache $(PYTHON_SCRIPTS)

audit:
	$(call install_tools,cargo-deny:$(CARGO_DENY_VERSION))
	$(TOOLS)/bin/cargo-deny --locked check advisories licenses sources

reference:
	$(CARGO) build --workspace $(NOT_TESTED) --bins --test project
	BRICKFS_WRITE_REFERENCE="$(CURDIR)/docs/reference.md" $(CARGO) test --workspace $(NOT_TESTED) --test project command_reference

verify: lint
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --workspace --no-deps --document-private-items
	$(MAKE) test test-system

fix:
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all

# The microbenchmarks run even if a speed test has failed.
bench: root system-tools release
	BRICKFS_PROGRAMS="$(CURDIR)/target/release" OPTIMISE=1 TEST="$(or $(TEST),speed_)" \
	  tests/run.sh --profile bench --run-ignored only; failed=$$?; \
	$(CARGO) bench -p brickfs-benches --benches && exit $$failed

sim:
	SOAK=1 BRICKFS_SIM_THREADS=$$(nproc) BRICKFS_SIM_SEEDS=$(SIM_SEEDS) $(CARGO) test --profile sim -p brickfs-sim -- --nocapture
	REPLICATE_SEEDS=$(SIM_SEEDS) $(CARGO) test --profile sim -p brickfs-replication --lib sim::no_history -- --nocapture
	SPARES_SEEDS=$(SIM_SEEDS) $(CARGO) test --profile sim -p brickfs-cluster --lib spares::sim

# What a fuzzer finds is in fuzz/artifacts, with the command that runs it again; what it learned stays in target/fuzz.
fuzz: fuzz-tools
	@for fuzzer in $(FUZZERS); do \
	  echo "fuzzing $$fuzzer for $(FUZZ_SECONDS) s"; \
	  mkdir -p "$(FUZZ_DIR)/corpus/$$fuzzer" || exit 1; \
	  PATH="$(CURDIR)/$(TOOLS)/bin:$$PATH" $(FUZZ_RUN) --target-dir $(FUZZ_DIR)/build "$$fuzzer" \
	    "$(FUZZ_DIR)/corpus/$$fuzzer" -- -max_total_time=$(FUZZ_SECONDS) -max_len=65536 -timeout=10 -rss_limit_mb=2048 \
	    -print_final_stats=1 || exit 1; \
	done

soak: root system-tools
	@for round in $$(seq 1 $(SOAK_ROUNDS)); do \
	  echo "soak round $$round of $(SOAK_ROUNDS)"; \
	  SOAK=1 tests/run.sh --profile soak || exit 1; \
	done
	$(if $(AREA)$(TEST),,$(MAKE) fuzz)

lifetime: root tools
	@SOAK=1 LIFETIME_SECONDS=$(LIFETIME_SECONDS) AREA=elastic TEST=random_operator_events tests/run.sh --no-capture

# The example is built too, which shows that it uses only that release's API. Each list of types needs its own release.
# Lints are off, because a newer compiler can have new ones that the release denies.
target/releases/%/bin:
	@git cat-file -e $* 2>/dev/null || \
	  { echo "commit $* is missing: use a clone with the full history (git fetch --unshallow)" >&2; exit 1; }
	mkdir -p $(@D)/source $@.new
	git archive $* | tar -x -C $(@D)/source
	rm -rf $(@D)/source/client/examples
	cp -r client/examples $(@D)/source/client/
	git merge-base --is-ancestor 83c2627 $* || : >$(@D)/source/client/examples/released_api/types.rs
	git merge-base --is-ancestor a2e22de7 $* || : >$(@D)/source/client/examples/released_api/types_0_4.rs
	git merge-base --is-ancestor 6cc6677d $* || : >$(@D)/source/client/examples/released_api/types_0_5.rs
	cd $(@D)/source && CARGO_INCREMENTAL=0 RUSTFLAGS=--cap-lints=allow $(CARGO) build --locked --target-dir target \
	  --workspace $(NOT_TESTED) --bins --example released_api
	cp $(addprefix $(@D)/source/target/debug/,$(MAIN_BINARIES)) $@.new/
	mv $@.new $@
	rm -rf $(@D)/source

upgrade-test: root tools $(PREVIOUS_RELEASE:%=target/releases/%/bin)
	for release in $(PREVIOUS_RELEASE); do \
	  BRICKFS_PREVIOUS_RELEASE="$(CURDIR)/target/releases/$$release/bin" TEST=the_previous_release_ \
	    tests/run.sh --profile upgrade || exit 1; \
	done

# Debian's containerd would start a service on this machine, so it is unpacked.
$(TOOLS)/kubernetes:
	@command -v micromamba >/dev/null || { echo "install micromamba, which fetches Kubernetes from conda-forge" >&2; exit 1; }
	@echo "unpacking: $(KUBERNETES_CONDA) $(KUBERNETES_DEBIAN) (in $@)"
	@rm -rf $@.new && micromamba create --yes --quiet --prefix "$(CURDIR)/$@.new" --override-channels --channel conda-forge \
	  $(KUBERNETES_CONDA)
	@set -e; mkdir $@.new/debian; cd $@.new/debian; apt-get update -qq; \
	apt-get download -qq -o APT::Sandbox::User=root $(KUBERNETES_DEBIAN); \
	for package in *.deb; do dpkg-deb -x "$$package" .; rm "$$package"; done
	@mv $@.new $@

kubernetes-test: root $(TOOLS)/kubernetes $(if $(INSTALL_FROM),,build-optimised)
	@export PATH="$$PATH:/usr/sbin:/sbin"; $(call find_missing,ip:iproute2 openssl:openssl pgrep:procps); \
	$(install_missing)
	$(MAKE) image INSTALL_FROM="$(or $(INSTALL_FROM),target/debug)" IMAGE=localhost/brickfs:test IMAGE_ARCHIVE=target/kubernetes/image.tar
	tests/kubernetes/run.sh "$(or $(INSTALL_FROM),target/debug)" $(TOOLS)/kubernetes target/kubernetes/image.tar target/kubernetes/logs

image: $(if $(INSTALL_FROM),,release)
	set -e; notices="$$(mktemp)"; trap 'rm -f "$$notices"' EXIT; packaging/notices.sh >"$$notices"; \
	NOTICES="$$notices" deploy/kubernetes/image.sh "$(IMAGE)" "$(IMAGE_ARCHIVE)" \
	  $(foreach binary,brickctl brickfs,"$(or $(INSTALL_FROM),target/release)/$(binary)")

# Sets the shell variable 'work' to a temporary directory, and 'stage' to its subdirectory with the programs and the
# generated files of the packages.
define stage_packages
set -e; work="$$(mktemp -d)"; trap 'rm -rf "$$work"' EXIT; stage="$$work/$(TARGET)/release"; \
mkdir -p "$$stage/lxc"; \
for binary in $(BINARIES); do \
  install -m 0755 -s --strip-program=$(STRIP) "$(or $(INSTALL_FROM),target/release)/$$binary" "$$stage/"; \
  "$(NATIVE_FROM)/$$binary" --write-manual "$$stage/share"; \
done; \
gzip -9nr "$$stage/share/man"; \
packaging/notices.sh >"$$stage/THIRD-PARTY-NOTICES"; \
for unit in $(UNITS); do sed 's|@BINDIR@|/usr/bin|' deploy/systemd/$$unit > "$$stage/$$unit"; done; \
for file in deploy/lxc/*.conf; do sed 's|/usr/local/share/|/usr/share/|' "$$file" > "$$stage/lxc/$${file##*/}"; done
endef

# packaging/Cargo.toml defines the packages. cargo-deb takes the temporary directory for Cargo's target directory.
deb: deb-tools $(if $(INSTALL_FROM),,release)
	@$(call find_missing,dpkg-shlibdeps:dpkg-dev xz:xz-utils strip:binutils); \
	[ -z "$$missing" ] || { echo "missing packages:$$missing; install them to build Debian packages" >&2; exit 1; }
	@$(stage_packages); mkdir -p "$(DEB_DIR)"; \
	for variant in server client cli; do \
	  $(if $(TARGET),PATH="$(CURDIR)/packaging/cross:$$PATH") CARGO_TARGET_DIR="$$work" \
	    $(TOOLS)/bin/cargo-deb -p brickfs-packaging --variant $$variant --no-build --no-strip --no-dbgsym \
	    $(if $(TARGET),--target $(TARGET)) --output "$(DEB_DIR)/" $(DEB_FLAGS); \
	done

rpm-tools:
	@command -v rpmbuild >/dev/null && command -v strip >/dev/null || \
	  { echo "install rpm-build (on Debian: rpm) and binutils to build RPM packages" >&2; exit 1; }

# rpmbuild gets an empty package database, so that it creates none in the home directory.
# An RPM version cannot contain '-', and '~' marks a pre-release.
rpm: rpm-tools $(if $(INSTALL_FROM),,release)
	@$(stage_packages); mkdir -p "$(RPM_DIR)"; \
	rpmbuild -bb --quiet packaging/brickfs.spec --dbpath "$$work/database" --define "_topdir $$work" --define "_tmppath $$work" \
	  $(if $(TARGET),--target $(firstword $(subst -, ,$(TARGET)))-linux) \
	  --define "_build_name_fmt %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm" \
	  --define "brickfs_version $(subst -,~,$(VERSION))" --define "checkout $(CURDIR)" --define "stage $$stage" $(RPM_FLAGS); \
	for package in "$$work"/RPMS/*.rpm; do mv "$$package" "$(RPM_DIR)/"; echo "$(RPM_DIR)/$${package##*/}"; done

dist-deps:
	@$(call find_missing,$(DIST_PACKAGES)); $(install_missing)

# This comes before the hour of compiling.
dist-check: dist-deps
	@packaging/dist.sh --check "$(SIGNING_KEY)" "$(DIST_DIR)"

release-arm64: dist-deps
	@[ -d "$$($(or $(RUSTC),rustc) --print target-libdir --target $(ARM64))" ] || rustup target add $(ARM64)
	CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc $(CARGO) build --release --target $(ARM64) $(PROGRAMS)

dist: dist-check deb-tools $(if $(AMD64_FROM),,release) $(if $(ARM64_FROM),,release-arm64)
	+packaging/dist.sh "$(SIGNING_KEY)" "$(DIST_DIR)" $(VERSION) "$(or $(AMD64_FROM),target/release)" \
	  "$(or $(ARM64_FROM),target/$(ARM64)/release)"

dist-test: root system-deps dist-deps
	+tests/dist/run.sh $(TOOLS)

# Succeeds if the client's package is installed. It owns the mount helpers, and a file where 'make install' puts a link.
HAS_PACKAGE = [ "$(PREFIX)" != /usr ] && [ -f "$(DESTDIR)/usr/bin/brickfs" ] && [ ! -L "$(DESTDIR)/usr/bin/brickfs" ]

install: $(if $(INSTALL_FROM),,release)
	@! { $(HAS_PACKAGE); } || { echo "$(DESTDIR)/usr/bin/brickfs belongs to another installation: remove the BrickFS packages first" >&2; exit 1; }
	install -d "$(DESTDIR)$(PREFIX)/bin" "$(DESTDIR)/sbin"
	mkdir -p "$(DESTDIR)/etc/brickfs"
	for binary in $(BINARIES); do install -m 0755 "$(or $(INSTALL_FROM),target/release)/$$binary" "$(DESTDIR)$(PREFIX)/bin/" || exit 1; done
	for helper in $(HELPERS); do sed 's|^PATH="|&$(PREFIX)/bin:|' deploy/sbin/$$helper > "$(DESTDIR)/sbin/$$helper" && \
	  chmod 0755 "$(DESTDIR)/sbin/$$helper" || exit 1; done
	case " $(MOUNT_PATH) " in *" $(PREFIX)/bin "*) ;; *) \
	  install -d "$(DESTDIR)/usr/bin" && ln -sf "$(PREFIX)/bin/brickfs" "$(DESTDIR)/usr/bin/brickfs" ;; esac
	install -d "$(DESTDIR)/etc/systemd/system"
	for unit in $(UNITS); do sed 's|@BINDIR@|$(PREFIX)/bin|' deploy/systemd/$$unit > "$(DESTDIR)/etc/systemd/system/$$unit" || exit 1; done
	install -d "$(DESTDIR)$(LXC_FILES)"
	install -m 0755 deploy/lxc/*.sh "$(DESTDIR)$(LXC_FILES)/"
	for snippet in deploy/lxc/*.conf; do \
	  sed 's|/usr/local/share/brickfs/lxc|$(LXC_FILES)|' "$$snippet" > "$(DESTDIR)$(LXC_FILES)/$${snippet##*/}" || exit 1; done
	install -D -m 0644 -t "$(SHARE)/brickfs/prometheus" deploy/prometheus/*
	install -D -m 0644 -t "$(SHARE)/brickfs/grafana" deploy/grafana/*
	install -D -m 0644 -t "$(SHARE)/brickfs/export" deploy/export/*
	for file in $$(cd deploy && find ansible -type f); do install -D -m 0644 "deploy/$$file" "$(SHARE)/brickfs/$$file" || exit 1; done
	install -D -m 0644 -t "$(SHARE)/doc/brickfs" *.md
	install -D -m 0644 -t "$(SHARE)/doc/brickfs/docs" docs/*.*
	install -D -m 0644 -t "$(SHARE)/doc/brickfs/docs/internals" docs/internals/*
	ln -sfn ../../brickfs "$(SHARE)/doc/brickfs/deploy"

uninstall:
	rm -rf "$(SHARE)/doc/brickfs" "$(SHARE)/brickfs/prometheus" "$(SHARE)/brickfs/grafana" "$(SHARE)/brickfs/export" \
	  "$(SHARE)/brickfs/ansible"
	for binary in $(BINARIES); do rm -f "$(DESTDIR)$(PREFIX)/bin/$$binary"; done
	if [ "$$(readlink "$(DESTDIR)/usr/bin/brickfs")" = "$(PREFIX)/bin/brickfs" ]; then rm -f "$(DESTDIR)/usr/bin/brickfs"; fi
	$(HAS_PACKAGE) || rm -f $(HELPERS:%="$(DESTDIR)/sbin/%")
	rm -f $(UNITS:%="$(DESTDIR)/etc/systemd/system/%")
	for file in deploy/lxc/*; do rm -f "$(DESTDIR)$(LXC_FILES)/$${file##*/}"; done

clean:
	$(CARGO) clean
