# Makes so many children that sleep until their parent has seen the file `end`, and prints how many have ended well.
pipe my $wait, my $alive;
for (1 .. $ARGV[0]) {
    defined(my $child = fork) or die "fork: $!";
    $child or do { close $alive; <$wait>; kill 9, $$ };
}
open my $ready, '>', 'ready';
select undef, undef, undef, 0.05 until -e 'end';
close $alive;
my $ended = 0;
$ended += $? == 9 while wait > 0;
print "$ended\n";
