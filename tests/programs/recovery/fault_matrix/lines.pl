use Digest::MD5 'md5_hex';
my ($count, $form, $go) = @ARGV;
$| = 1;
for my $n (1 .. $count) {
    select undef, undef, undef, 0.04 until $n < $count or -e 'go';
    printf "$form\n", $n, md5_hex($n);
    if ($ENV{STATE}) { open my $new, '>', 'state.new' or die $!; print $new $n; close $new; rename 'state.new', 'state' or die $! }
    select undef, undef, undef, 0.04 unless $go ||= -e 'go';
}
