#!/bin/bash
# scenarios.sh: one function for each test in mod.rs. They use the functions of bench.sh.

sharded_writes() {
  create_sharded
  truncate -s 1G app/image
  put app/image 70 monday
  head -c 9M /dev/urandom >app/full
  # Both files keep their shards of 4 MiB.
  g volume set old features.shard-block-size 64MB
  mount_gluster old old --attribute-timeout=600 --entry-timeout=600 --fopen-keep-cache
  cat old/full >/dev/null
  settle
  tool 0 copy old new
  put app/image 70 friday
  put app/full 5 friday
  # This changes neither a time nor the number of blocks.
  fallocate --punch-hole --offset 8M --length 100 app/full
  tool 0 copy old new
  cmp app/full new/full
  cmp -n 80M app/image new/image
  says '17.0 MiB read, 12.0 KiB written'
  [ "$(du -k new/image | cut -f1)" -lt 100 ] || fail "the image has lost its holes"
  is_equal old new
  says '17.0 MiB read'

  settle
  is_equal --trust-shard-times --changed old new
  put app/image 70 sunday
  put app/image 900 sunday
  fallocate --punch-hole --offset 4M --length 1M app/full
  tool 0 --trust-shard-times copy old new
  # The two first shards, and the three that have changed.
  says '20.0 MiB read, 8.0 KiB written'
  [ "$(du -k new/full | cut -f1)" -lt 9000 ] || fail "the new hole is missing"
  must_match
}

sharding_turned_off() {
  create_sharded
  echo short >app/extended
  truncate -s 1M app/extended
  tool 0 copy old new
  g volume set old features.shard off
  mount_gluster old old
  tool 1 copy old new
  says 'extended: .*turn features.shard on'
  [ "$(stat -c %s new/extended)" = 1048576 ] || fail "the file was truncated"

  g volume set old features.shard on
  mount_gluster old old
  head -c 5M /dev/urandom >old/large
  tool 0 copy old new
  g volume set old features.shard off
  mount_gluster old old
  refuses 'turn features.shard on' copy old new
  refuses 'turn features.shard on' compare old new
}

subdirectory_shards() {
  create_sharded
  head -c 9M /dev/urandom >reference
  mkdir old/sub
  mount_gluster old app --subdir-mount /sub
  echo small >app/small
  cp reference app/image
  mount_gluster old old
  tool 1 copy old new
  says 'sub: this mount misreads'
  tool 1 compare old new
  tool 0 --force copy app new
  if ! cmp reference new/image || [ "$(cat new/small)" != small ]; then fail "the subdirectory's files differ"; fi

  create whole features.shard on features.shard-block-size 4MB
  mount_gluster whole old
  mkdir old/sub
  cp reference old/sub/image
  mount_gluster whole app --subdir-mount /sub
  refuses 'may show zeros' --force copy app new
  tool 1 --force --back copy new app
  says 'may show zeros'

  # The way back must not undo a write that changes only a shard.
  tool 0 --force copy old new
  tool 0 --back copy new old
  put old/sub/image 8 later
  mount_gluster whole old
  refuses 'has been changed since the last copy' --back copy new old
}

rebalance() {
  g volume rebalance old start force
  has_rebalanced() { [[ $(gluster volume rebalance old status) == *completed* ]]; }
  wait_for has_rebalanced
}

moved_shards() {
  create_sharded
  # About half of the shards move to the new bricks.
  for shard in {0..24}; do put old/image $((shard * 4 + 3)) data; done
  settle
  tool 0 copy old new
  tool 0 copy --trust-shard-times old new
  if grep -q ' 4.0 MiB read' err; then fail "shards that were read once were trusted"; fi
  tool 0 copy --trust-shard-times old new
  says ' 4.0 MiB read'

  head -c 3M /dev/urandom >old/slow
  brickfs-gluster-copy copy --trust-shard-times --bwlimit 1M old new >out 2>err &
  local copy=$!
  wait_for test -e new/slow
  kill -STOP "$copy"
  g volume add-brick old "$host:$dir/disk/old"{2,3} force
  wait_for test -e old/.meta/graphs/active/old-client-3
  kill -CONT "$copy"
  if wait "$copy"; then fail "the copy has ignored the new bricks"; fi
  # A client that changes to the new bricks closes its old connections, and the copy can notice that first.
  says 'the bricks of .* have changed|does not answer|lacks a brick'
  rm old/slow
  wait_for is_online old
  rebalance
  mount_gluster old old
  tool 0 copy --trust-shard-times old new
  if grep -q ' 4.0 MiB read' err; then fail "the moved shards were trusted"; fi
}

rebalance_during_copy() {
  create_sharded
  for shard in {0..16}; do put old/image $((shard * 4 + 3)) data; done
  g volume add-brick old "$host:$dir/disk/old"{2,3} force
  wait_for is_online old
  mount_gluster old old
  brickfs-gluster-copy copy --bwlimit 16M old new >out 2>err &
  local copy=$!
  has_reached_shards() { [ "$(stat -c %s new/image)" -gt $((4 << 20)) ]; }
  wait_for has_reached_shards
  kill -STOP "$copy"
  rebalance
  kill -CONT "$copy"
  # Only the shard that was being read can be lost, and then the copy says so.
  local least=17
  wait "$copy" || { says 'image: .* moved' && least=16; }
  [ "$(tr -d '\0' <new/image | wc -c)" -ge $((least * 4)) ] || fail "shards were taken for holes"
}

dispersed_shards() {
  g volume create old disperse 3 redundancy 1 "$host:$dir/disk/old"{0,1,2} force
  g volume set old features.shard on features.shard-block-size 4MB
  start old
  mount_gluster old old
  head -c 9M /dev/urandom | tee reference >old/image
  tool 0 copy old new
  cmp reference new/image
  is_equal old new
}

differing_replica_times() {
  g volume create old replica 2 "$host:$dir/disk/old"{0,1,2,3} force
  g volume set old features.ctime off
  start old
  # The heal daemon changes the root's time once, when it creates this directory.
  has_heal_directories() { [ "$(compgen -G 'disk/old?/.glusterfs-anonymous-inode-*' | wc -l)" = 4 ]; }
  wait_for has_heal_directories
  mount_gluster old old
  mkdir old/{a,b,c}
  for file in old/{a,b,c}/{1..10}; do echo text >"$file"; done
  find disk/old{1,3}/{a,b,c} -exec touch -d '-1 min' {} +
  for _ in 1 2 3; do
    tool 0 copy old new
    is_equal --changed old new
  done
  echo work >>new/a/1
  for _ in 1 2; do
    tool 0 --back copy new old
    is_equal --back --changed new old
  done
}

hidden_changes() {
  create_old
  mkdir app/a app/b
  for name in a/file b/file restored ahead; do printf %8s "$name" >"app/$name"; done
  head -c 1M /dev/urandom >app/punched
  touch -d 2020-01-01 app/{a/file,b/file,restored}
  touch -d tomorrow app/ahead
  settle
  tool 0 copy old new
  tool 0 copy old new
  cp err idle

  mv app/a app/c && mv app/b app/a && mv app/c app/b
  put app/restored 0 new && touch -d 2020-01-01 app/restored
  fallocate --punch-hole --offset 0 --length 512K app/punched
  # A write on the brick leaves the times that GlusterFS shows as they are, like a second write within one tick of the clock.
  put disk/old?/ahead 0 new
  tool 0 copy old new
  must_match
  grep -q '0 updated, 0 removed, 8 B read' idle || fail "a copy without changes said: $(cat idle)"
}

interruptions() {
  create_sharded
  mkdir app/dir
  head -c 12M /dev/urandom >app/large
  settle
  local clients copy
  clients=$(pgrep -cx glusterfs)
  brickfs-gluster-copy --bwlimit 1M copy old new 2>err &
  copy=$!
  wait_for grep -q 'MiB read (.*/s), .* written' err
  tool 1 copy old new
  says 'another run'
  kill -KILL $copy
  ! wait $copy 2>/dev/null || fail "the copy has ignored its bandwidth limit"
  has_no_private_clients() { [ "$(pgrep -cx --runstates R,S,D glusterfs)" = "$clients" ]; }
  wait_for has_no_private_clients
  refuses 'was incomplete' --back copy new old
  tool 0 copy old new
  must_match

  # A file vanishes while one job is busy with the name before it.
  head -c 8M /dev/urandom >app/slow
  rm app/large
  touch app/vanishes
  brickfs-gluster-copy --bwlimit 2M --jobs 1 copy old new &
  copy=$!
  wait_for test -e new/slow
  rm app/vanishes
  ends 24 wait $copy

  rm app/slow
  head -c 8M /dev/urandom >app/last
  brickfs-gluster-copy --bwlimit 1M copy old new 2>err &
  copy=$!
  wait_for test -e new/last
  kill "$(cat /run/gluster/vols/old/*old1.pid)"
  ! wait $copy || fail "a copy has succeeded without a brick"
  says 'lacks a brick'
}

failed_listings() {
  create_old
  mkdir app/dir
  touch app/dir/{1..5}
  tool 0 copy old new
  # The program's private mount is detached, so its paths start at the volume's root.
  listing() { ends "$1" strace -f -o trace -P /dir -P "$dir/old/dir" -e "inject=getdents64:$2" brickfs-gluster-copy copy old new; }
  # GlusterFS answers like this if a brick fails to list a directory.
  listing 0 retval=0
  grep -q INJECTED trace || fail "no listing was empty"
  must_match
  for error in EIO:1 ENOENT:24; do
    listing "${error#*:}" "error=${error%:*}"
    says '\./dir: '
    must_match
  done
}

late_brick() {
  create_old
  touch app/{1..20}
  # Each line of the file 'misses' makes one new client look for a brick on a closed port.
  mkdir bin
  cat >bin/glusterfs <<END
#!/bin/bash
[ -s misses ] || exec $(command -v glusterfs) "\$@"
sed -i 1d misses
exec $(command -v glusterfs) --xlator-option=old-client-0.remote-port=1 "\$@"
END
  chmod +x bin/glusterfs
  seq 9 >misses
  PATH=$dir/bin:$PATH refuses 'lacks a brick' copy old new
  echo 1 >misses
  PATH=$dir/bin:$PATH tool 0 copy old new
  [ ! -s misses ] || fail "no client has missed a brick"
  must_match
}

foreign_targets() {
  create_old
  echo old >app/file
  echo precious >new/other
  refuses 'no earlier copy .* add --force' copy old new
  refuses 'no earlier copy' repair old new
  refuses 'no earlier copy' --back copy new old
  tool 0 --force copy old new
  tool 0 copy old new

  create other
  mount_gluster other app
  echo precious >app/other
  refuses "another GlusterFS volume, named 'old'" copy app new
  refuses "another GlusterFS volume, named 'old'" --back copy new app

  mount_gluster old app
  echo late >>app/file
  mount_gluster old old
  refuses 'has been changed since the last copy' --back copy new old
  tool 0 copy old new
  for change in 'echo work >new/added' 'put new/file 0 new' 'rm new/file; mkdir new/file' 'setfacl -m u:7:r new/file'; do
    eval "$change"
    refuses 'has been changed since the last copy' copy old new
    tool 0 --force copy old new
  done

  umount old app
  g volume stop old && g volume delete old && rm -r disk/old?
  create_old
  echo namesake >app/file
  refuses 'another GlusterFS volume' copy old new
}

# Creates more kinds of names than fill.sh.
fill_more() {
  mkdir "$1/"$'caf\xe9'
  head -c 9M /dev/urandom >"$1/"$'caf\xe9/large'
  touch "$1/"$'two\nlines'
  python3 -c 'import socket, sys; socket.socket(socket.AF_UNIX).bind(sys.argv[1])' "$1/socket"
  mknod "$1/null" c 1 3
  setfattr -h -n trusted.own -v 1 "$1/symlink"
  mkdir "$1/becomes-link" "$1/becomes-file"
  touch "$1/becomes-link/file" "$1/becomes-file/file" "$1/becomes-dir"
  ln -s "$dir/outside" "$1/was-link"
}

change_types() {
  rm -r "$1"/{becomes-*,was-link,null}
  ln -s "$dir/outside" "$1/becomes-link"
  mkdir "$1/becomes-dir" "$1/was-link"
  touch "$1/becomes-file" "$1/was-link/file"
  mknod "$1/null" c 1 5
  cp -p "$1/data-link" "$1/split" && mv "$1/split" "$1/data-link"
  setfattr -x user.note "$1/odd"
  setfacl -b "$1/odd/data"
}

there_and_back() {
  create_sharded
  mkdir outside && touch outside/kept
  SHARDED=1 "$here/fill.sh" app
  fill_more app
  tool 0 copy old new
  umount new && mount_new
  is_equal old new
  must_match
  tool 0 copy old new
  says ' 0 updated'

  change_types new
  put new/odd/sparse 13 written
  fallocate --punch-hole --offset 3M --length 2M new/caf*/large
  truncate -s 6000000 new/caf*/large
  truncate -s 30M new/grown && put new/grown 17 written
  touch -d 2001-01-01 new/grown
  tool 1 --back compare new old
  says '^hard links differ: ./data-link' && says '^types differ: ./was-link' && says '^contents differ: ./caf\\xe9/large'
  tool 0 --back copy new old
  tool 0 --back compare new old
  says '^equal$'
  must_match
  tool 0 --back copy new old
  says ' 0 updated'
  tool 0 copy old new
  says ' 0 updated'
  [ "$(ls outside)" = kept ] || fail "a symbolic link was followed"
}

# GlusterFS can fail parallel removals and writes with EIO while it creates /.shard and /.shard/.remove_me.
first_sharded_changes() {
  create_sharded
  mkdir app/dir{1..16}
  touch app/dir{1..16}/removed
  tool 0 copy old new
  [ ! -e disk/old0/.shard ] || fail "the volume has had a shard or a removal already"

  # The race is rare. So this checks that the directories come from a step of their own, which leaves no other trace.
  tool 0 --back copy new old
  says ' 0 updated, 0 removed'
  ends 0 ls -d disk/old{0,1}/.shard/.remove_me
  must_match

  # Parallel removals and first shards must succeed on a new volume, also if its bricks are slow to create directories.
  create slow features.shard on features.shard-block-size 4MB
  mount_gluster slow old
  mkdir old/dir{1..16}
  touch old/dir{1..16}/removed
  rm new/dir*/removed
  for directory in new/dir{1..8}; do put "$directory/large" 5 written; done
  g volume set slow delay-gen posix delay-gen.enable mkdir delay-gen.delay-percentage 100 delay-gen.delay-duration 30000
  tool 0 --force --back copy new old
  says ' 16 removed'
  is_equal --back new old
}

large_synced_writes() {
  create_old
  mkdir app/dir
  head -c 8M /dev/urandom >app/dir/large
  echo small >app/small
  ends 0 strace -ff -y -o trace -e trace=write,pwrite64,fsync brickfs-gluster-copy copy old new
  [ "$(cat trace.* | grep -c 'write.*/new/dir/')" = 8 ] || fail "8 MiB took other than 8 writes"
  for name in '' /dir /dir/large /small; do
    grep -q "^fsync(.*/new$name>) *= 0" trace.* || fail "new$name was not synced"
  done
}

changed_comparison() {
  create_old
  head -c 1M /dev/urandom >app/still
  echo monday >app/busy
  settle
  tool 0 copy old new
  # What was only written has not been compared yet.
  is_equal --changed old new
  says '1.0 MiB read'
  echo friday >app/busy
  tool 1 compare --changed old new
  says '^contents differ: ./busy'
  tool 0 copy old new
  is_equal --changed old new
  says ' 7 B read'

  # Only a full comparison finds damage on a disk. After it, no run may trust the file.
  put disk/old?/still 0 damage
  is_equal --changed old new
  tool 1 compare old new
  says '^contents differ: ./still'
  tool 1 compare --changed old new
  tool 0 copy old new
  must_match
  put disk/old?/still 0 again
  tool 0 repair old new
  must_match

  tool 2 copy --changed old new
  tool 2 --bwlimit 100 copy old new
  tool 2 copy old
  tool 0 -h
}

# live_volume FILES: the manual's procedure, while applications work.
live_volume() {
  g volume create old replica 2 "$host:$dir/disk/old"{0,1,2,3} force
  g volume set old features.shard on features.shard-block-size 4MB
  start old
  mount_gluster old old
  mount_gluster old app
  local applications=$here/../../project/gluster_copy/live_changes.py
  python3 "$applications" fill app "$1"
  python3 "$applications" work app "$1" >work.log &
  local work=$!
  wait_for test -s work.log
  for _ in first second; do
    tool '0|24' copy old new
    grep Checked err
  done
  tool 1 compare old new
  says 'the volumes differ'
  grep Compared err
  kill $work
  wait $work
  tail -n 1 work.log

  umount app
  g volume set old features.read-only on
  mount_gluster old old
  tool 0 copy old new
  tail -n 1 err
  umount new && mount_new
  is_equal --changed old new
  tail -n 1 err
  # On a read-only volume, the census could not read the missing shards.
  g volume set old features.read-only off
  must_match
}
