"""Seeds or fetches one file with libtorrent.

Usage: torrent.py TORRENT FOLDER [PEER...]. Without peers, it writes TORRENT for FOLDER/blob and
seeds. It prints a line when it is ready, starts at a line on stdin, prints another line when it has
the file, and seeds until stdin ends.
"""
import sys
import time

import libtorrent as lt

torrent, folder, *peers = sys.argv[1:]
if not peers:
    files = lt.file_storage()
    lt.add_files(files, f"{folder}/blob")
    made = lt.create_torrent(files)
    lt.set_piece_hashes(made, folder)
    with open(torrent, "wb") as out:
        out.write(lt.bencode(made.generate()))
# TCP only, like the others in this comparison.
off = ["enable_dht", "enable_lsd", "enable_upnp", "enable_natpmp", "enable_outgoing_utp"]
session = lt.session({"listen_interfaces": "0.0.0.0:6881", **dict.fromkeys(off, False)})
handle = session.add_torrent({"ti": lt.torrent_info(torrent), "save_path": folder})
while handle.status().paused or not (handle.status().is_seeding or peers):
    time.sleep(0.02)
print("ready", flush=True)
sys.stdin.readline()
for peer in peers:
    handle.connect_peer((peer, 6881))
while not handle.status().is_seeding:
    time.sleep(0.02)
print("done", flush=True)
sys.stdin.read()
