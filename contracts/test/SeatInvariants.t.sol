// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {JobState, JobTerms} from "../interfaces/IJobMarket.sol";
import {DrawPhase, Seat, SeatDraw, SeatState} from "../interfaces/ISeatRegistry.sol";
import {Lock, LockState} from "../interfaces/IStakeVault.sol";
import {MarketFixture} from "./MarketFixture.sol";

/// @notice Seven candidates for three seats act at random: they come, are drawn, sit down and leave, move stake and let blocks pass.
contract Candidates is MarketFixture {
    uint256 internal constant CANDIDATES = 7;
    uint256 internal jobId;
    uint256 internal height = 1_000;
    mapping(uint32 round => mapping(uint256 id => uint256)) internal rankOf; // + 1, of who has shown it
    uint256[4] public seen; // seats taken, taken after a draw, left, places lost to a lower rank

    function start() external {
        if (jobId != 0) return;
        deploy();
        for (uint256 i = 0; i < CANDIDATES; ++i) join(101 + i);
        join(1);
        vm.warp(T0 + 5);
        vm.roll(height);
        JobTerms memory t = terms();
        (t.numSeats, t.claimDeadline) = (3, uint64(T0 + 400));
        jobId = post(t);
    }

    function who(uint8 x) internal pure returns (uint256) {
        return 101 + (x % CANDIDATES);
    }

    function passes(uint8 x) external {
        vm.warp(block.timestamp + (x % 3));
        height += x % 16 == 0 ? 300 : 1;
        vm.roll(height);
    }

    function applies(uint8 x) external {
        uint256 before = locked(cold(who(x)));
        vm.prank(cold(who(x)));
        try registry.applySeat(jobId) {
            eq(locked(cold(who(x))), before, "a candidate locks nothing");
        } catch {}
    }

    function draws() external {
        try registry.drawSeats(jobId) {} catch {}
    }

    function ranks(uint8 x) external {
        (, SeatDraw memory had) = registry.getDraw(jobId);
        bytes32 seed = blockhash(had.seedBlock);
        vm.prank(cold(who(x)));
        try registry.rankSeat(jobId) {
            (, SeatDraw memory last) = registry.getDraw(jobId);
            if (last.drawn == had.drawn && rankOf[last.round][who(x)] == 0) ++seen[3];
            if (seed != 0) {
                bytes32 all = keccak256(abi.encode(seed, jobId, cold(who(x))));
                rankOf[last.round][who(x)] = 1 + (uint256(all) >> 160);
            }
        } catch {}
    }

    function takes(uint8 x) external {
        uint256 id = who(x);
        (, SeatDraw memory last) = registry.getDraw(jobId);
        uint256 before = locked(cold(id));
        vm.prank(cold(id));
        try registry.takeSeat(jobId) {
            ++seen[0];
            eq(locked(cold(id)), before + SEAT_LOCK, "a seat locks its stake");
            if (last.ranksUntil == 0) return;
            ++seen[1];
            uint256 better = 0;
            for (uint256 i = 101; i < 101 + CANDIDATES; ++i) {
                uint256 rank = rankOf[last.round][i];
                if (rank != 0 && rank < rankOf[last.round][id]) ++better;
            }
            yes(better < last.places, "only the lowest ranks sit down");
        } catch {}
    }

    function leaves(uint8 x, uint8 number) external {
        uint256 had = locked(cold(who(x)));
        vm.prank(cold(who(x)));
        try registry.leaveSeat(jobId, number % 3) {
            ++seen[2];
            eq(locked(cold(who(x))), had - SEAT_LOCK, "who leaves has its stake back");
        } catch {}
    }

    function moves(uint8 x, uint96 amount) external {
        vm.prank(cold(who(x)));
        try vault.requestUnbond(amount % (STAKE / 4)) {} catch {}
        vm.prank(cold(who(x)));
        try vault.cancelUnbond(0) {} catch {}
    }

    function works(uint8 dice) external {
        if (dice % 32 != 0) return;
        vm.prank(cold(1));
        try market.claimSlot(jobId, 0) {} catch {}
    }

    // --- what must hold

    function check() external view {
        uint256 count = 0;
        Seat[] memory seats = registry.getSeats(jobId);
        for (uint8 i = 0; i < seats.length; ++i) {
            if (seats[i].state == SeatState.None) continue;
            ++count;
            Lock memory l = vault.getLock(seats[i].lockId);
            yes(l.state == LockState.Live && l.account == seats[i].account, "who sits has a live lock for it");
            uint8 plusOne = market.memberOf(jobId, seats[i].account).seatPlusOne;
            eq(plusOne, i + 1, "an account has one seat, and the market knows it");
        }
        eq(market.getJob(jobId).seatsTaken, count, "seats taken");
        (DrawPhase phase, SeatDraw memory last) = registry.getDraw(jobId);
        yes(last.drawn <= last.places && count + last.drawn <= 3, "no more are drawn than there are seats");
        if (phase == DrawPhase.Taking && last.ranksUntil == 0) yes(count + last.candidates <= 3, "room for all");
        for (uint256 i = 101; i < 101 + CANDIDATES; ++i) {
            uint8 plusOne = market.memberOf(jobId, cold(i)).seatPlusOne;
            eq(locked(cold(i)), plusOne == 0 ? 0 : SEAT_LOCK, "only seats lock stake");
        }
        yes(market.getJob(jobId).state != JobState.Cancelled, "nobody cancels it here");
    }

    /// @dev Acts by a number: what the fuzzer does, from a seed that is always the same.
    function act(uint256 seed) external {
        (uint8 what, uint8 x, uint8 y) = (uint8(seed) % 20, uint8(seed >> 8), uint8(seed >> 16));
        if (what < 2) this.passes(x);
        else if (what < 7) this.applies(x);
        else if (what < 9) this.draws();
        else if (what < 14) this.ranks(x);
        else if (what < 17) this.takes(x);
        else if (what == 17) this.leaves(x, y);
        else if (what == 18) this.moves(x, uint96(seed >> 24));
        else this.works(x);
    }
}

contract SeatInvariantsTest {
    error NotReached(uint256 what);

    Candidates internal candidates;

    function setUp() public {
        candidates = new Candidates();
        candidates.start();
    }

    function targetContracts() public view returns (address[] memory targets) {
        targets = new address[](1);
        targets[0] = address(candidates);
    }

    function invariant_SeatsAreDrawnAndHeldOnce() public view {
        candidates.check();
    }

    /// @dev The acts reach draws, displaced candidates and seats that are left: what the invariant says is not said of nothing.
    function test_TheActsReachEveryEndOfACandidacy() public {
        uint256[4] memory seen;
        for (uint256 markets = 0; markets < 8; ++markets) {
            candidates = new Candidates();
            candidates.start();
            for (uint256 i = 0; i < 150; ++i) {
                candidates.act(uint256(keccak256(abi.encode(markets, i))));
                if (i % 5 == 4) candidates.check();
            }
            for (uint256 i = 0; i < 4; ++i) seen[i] += candidates.seen(i);
        }
        for (uint256 i = 0; i < 4; ++i) if (seen[i] == 0) revert NotReached(i);
    }
}
