# Computes until it has been away from the PID namespace $home for 10 ms, and tells how much of that time it has lost, ms:
# all gaps between two looks at the clock that are longer than a few looks. These are the freeze, waits for a CPU and page
# faults, and also those that a program at home would have. The second figure has only the gaps from 30 ms before its arrival on:
# it may compute at home for long before its move begins. It tells nothing if it began away, or stayed at home for 2 s.
# The clock is CLOCK_REALTIME by its system call: perl-base has no Time::HiRes, and a move shifts the monotonic clock.
sub now { syscall 228, 0, my $time = "\0" x 16; my ($s, $ns) = unpack "qq", $time; $s * 1e3 + $ns / 1e6 }
sub is_home { readlink "/proc/self/ns/pid" eq $ENV{home} }
my $begun = my $last = now;
my ($arrived, @gaps, $lost, $in_move);
is_home or exit;
until ($arrived and $last > $arrived + 10) {
    $arrived ||= now unless $arrived or is_home;
    my $now = now;
    push @gaps, [$now, $now - $last] if $now - $last > 0.02;
    $last = $now;
    exit if $now > $begun + 2000;
}
$lost += $_->[1] for @gaps;
$in_move += $_->[1] for grep { $_->[0] > $arrived - 30 } @gaps;
print "lost $lost $in_move\n";
