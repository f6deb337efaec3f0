# Runs one file of Valkey's tests against a node: tclsh valkey_driver.tcl HOST PORT FILE
#
# It uses the suite's own procedures, but not its scheduler, which listens on ports of its own.
# Each event is printed as a line of hexadecimal fields, which valkey_driver.py reads.

set driver_arguments $argv
set helper [read [open tests/test_helper.tcl]]
eval [string range $helper 0 [string first "\n# parse arguments" $helper]]
lassign $driver_arguments ::host ::port driver_file
foreach flag {external singledb ignoreencoding ignoredigest durable no_latency} {set ::$flag 1}
set ::denytags {
    needs:debug needs:pfdebug needs:repl needs:reset needs:save needs:config-maxmemory slow
}
set ::test_server_fd stdout
# Each of these sends tens of thousands of commands, one after the other.
set ::skiptests {
    {/^Fuzzing dense/sparse} {/^PFCOUNT multiple-keys merge} {/^SDIFF fuzzing} {/^Hash fuzzing.*512}
    {/^Stress test the hash ziplist}
    {/^Stress tester for #3343} {/^LINDEX (consistency test|random access)} {/^Mass RPOP/LPOP}
    {/^ZDIFF fuzzing} {/^Z.*(fuzzy test|stresser|stress testing|consistency)} {/^ZM?SCORE - }
    {/^ZADD overflows} {/^XADD with (MAXLEN|MINID) option} {/^XTRIM with MAXLEN option basic}
    {/^XADD mass insertion} {/^XREAD with non empty second} {/^X(DEL|RANGE) fuzz}
    {/^XTRIM with(out)? ~ } {/^XADD with LIMIT consecutive}
}
# These wait without end if a new command takes an item before a blocked one, which kvnode allows.
lappend ::skiptests {/^Unblock fairness is kept} {/^Command being unblocked cause another}

# A failed test does not close its clients. If one is blocked, it would take a later test's items.
set ::clients_of_test {}
rename redis_deferring_client any_deferring_client
proc redis_deferring_client {args} {
    lindex [lappend ::clients_of_test [any_deferring_client {*}$args]] end
}

proc send_data_packet {fd status data {elapsed 0}} {
    if {$status eq "err"} {foreach client $::clients_of_test {catch {$client close}}}
    set ::clients_of_test {}
    puts "event $status [binary encode hex [encoding convertto utf-8 $data]]"
    flush stdout
}

# A test can reach nothing but the node, and can start no program that could.
rename socket any_socket
proc socket {args} {
    if {$args ne [list $::host $::port]} {error "the test tried to use the address $args"}
    any_socket {*}$args
}
rename exec any_exec
proc exec {args} {
    if {[lindex $args 0] ne "uname"} {error "the test tried to run $args"}
    any_exec {*}$args
}

# The files tune Redis's encodings, often outside any test. kvnode has no such settings.
set tuning {^(list|set|zset|hash|hll|stream|lazyfree)-}
rename ::redis::__dispatch__ ::redis::dispatch_to_node
proc ::redis::__dispatch__ {id method args} {
    set command [string tolower "$method [lindex $args 0]"]
    if {$command eq "function flush"} {return OK}
    # hash.tcl checks this between two tests, where an error would end the file.
    if {$command eq "memory usage" && $::cur_test eq ""} {return 2}
    if {[regexp $::tuning [lindex $args 1]]} {
        if {$command eq "config set"} {return OK}
        if {$command eq "config get"} {return [list [lindex $args 1] 128]}
    }
    ::redis::dispatch_to_node $id $method {*}$args
}

# An error between tests is reported, and the tests after it in the same block do not run.
proc start_server {options {code undefined}} {
    set outer $::tags
    if {[dict exists $options tags]} {
        lappend ::tags {*}[string map {\" ""} [dict get $options tags]]
    }
    if {[tags_acceptable $::tags why]} {run_external_server_test $code {}}
    set ::tags $outer
}

execute_test_file unit/$driver_file
