renamed, removed, cut = all = [mapped(name, 3 * 4096) for name in ('renamed', 'removed', 'cut')]
for memory in all: memory[:5] = b'begin'
private = mapped('private', 4096, shared=False)
os.remove('private')
say('ready')
wait_for('away')
for memory in all: memory[4096:4100] = b'away'
cut[8192:8196] = b'lost'
say('written')
wait_for('changed')
for memory in (renamed, removed): memory[5000:5003] = b'new'
say('done')
wait_for('home')
for memory in (renamed, removed):
    print(bytes(memory[:5]), bytes(memory[4096:4100]), bytes(memory[5000:5003]), flush=True)
print(bytes(cut[:5]), bytes(private[:3]), flush=True)
