// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ruling} from "../interfaces/IArbitrator.sol";
import {Cheque, RecordState} from "../interfaces/IJobEscrow.sol";
import {JobState, Slot, SlotState} from "../interfaces/IJobMarket.sol";
import {Seat, SeatState} from "../interfaces/ISeatRegistry.sol";
import {Lock, LockState} from "../interfaces/IStakeVault.sol";
import {Accusation, Arbitration, Case, CaseState, ViolationKind} from "../interfaces/IViolationCourt.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";
import {Check} from "./Vm.sol";

/// @notice What the random acts must reach. The first nine follow the order of the outcomes in CaseState.
enum Path {
    ReportUpheld,
    ReportOverturned,
    ReportInconclusive,
    ComplaintUpheld,
    ComplaintOverturned,
    ComplaintInconclusive,
    RecordFalse,
    RecordTrue,
    RecordUndecided,
    Equivocation,
    SeatEquivocation,
    SeatConvicted,
    SeatKept,
    VoteAdded,
    AppealFromLock,
    AppealFromFreeStake,
    FeeOnly,
    FeeDrawn,
    PayReturned
}

/// @notice Acts on one market at random: workers come and go, cases begin and end, records come in, time passes.
/// What may not be done is tried as well. A refusal is fine; a failed assertion or an arithmetic error is kept in `failure`.
contract Actors is ArbitrationFixture {
    uint256 internal constant WORKERS = 6;
    uint256 internal constant SEATS = 4;

    /// @notice A bit for each Path that was taken.
    uint256 public reached;
    bytes public failure;
    uint256 internal time = T0;
    Cheque[] internal records;
    uint256[3] internal cumulative; // by worker
    bytes32[] internal cases;
    mapping(bytes32 caseId => bytes32) internal ended; // what an ended case looked like
    mapping(bytes32 offenceId => bool) internal slashed;
    mapping(uint32 slot => uint256) internal claimedBefore; // nonce + 1 of the last claim
    uint256 internal feesDrawn;

    function start() external {
        begin();
        for (uint256 i = 3; i <= WORKERS; ++i) join(i);
        stake(submitter, STAKE);
    }

    /// @notice The only function that the fuzzer calls.
    function act(uint256 seed) external {
        vm.warp(time);
        try this.attempt(keccak256(abi.encode(seed, time, cases.length))) {} catch (bytes memory why) {
            bytes4 kind = bytes4(why);
            if (kind == NotEqual.selector || kind == NotTrue.selector || kind == bytes4(keccak256("Panic(uint256)"))) failure = why;
        }
    }

    function attempt(bytes32 dice) external {
        (uint8 what, uint8 x, uint8 y, uint8 z) = (uint8(dice[0]) % 32, uint8(dice[1]), uint8(dice[2]), uint8(dice[3]));
        if (what < 4) vm.warp(time += x % 4);
        else if (what < 6) claims(1 + (x % WORKERS), y % 12);
        else if (what < 8) changesSlot(x % 5, someSlot(y), z);
        else if (what < 10) changesMarket(x % 8, cold(1 + (y % WORKERS)), z);
        else if (what < 12) posts(x, y);
        else if (what < 14) draws(x, y % 2);
        else if (what < 20) accuses(x % 16, y, z);
        else if (cases.length == 0) return;
        else if (what < 23) appeals(someCase(x, CaseState.Appealable, CaseState.Appealable), y);
        else if (what < 26) rulings(someCase(x, CaseState.Arbitrating, CaseState.Arbitrating), y);
        else if (what < 29) executes(someCase(x, CaseState.Upheld, CaseState.Inconclusive));
        else if (what < 31) settlesBond(someCase(x, CaseState.Executed, CaseState.Executed), y % 4);
        else drawsFee(someCase(x, CaseState.Executed, CaseState.Executed), y % 3);
    }

    function took(Path path) internal {
        reached |= 1 << uint8(path);
    }

    /// @dev A slot with a worker, if there is one.
    function someSlot(uint32 from) internal view returns (uint32) {
        for (uint32 i = from; i < from + 12; ++i) if (held(jobId, i % 12).account != address(0)) return i % 12;
        return from % 12;
    }

    /// @dev A case in one of these states, if there is one.
    function someCase(uint256 from, CaseState low, CaseState high) internal view returns (bytes32 caseId) {
        for (uint256 i = from; i < from + cases.length; ++i) {
            caseId = cases[i % cases.length];
            CaseState state = court.getCase(caseId).state;
            if (state >= low && state <= high) break;
        }
    }

    // --- slots, stake and pay

    function claims(uint256 id, uint32 slot) internal {
        claimSlot(jobId, slot, id);
        yes(!vault.isBanned(cold(id)), "a banned account claims nothing");
        uint32 nonce = held(jobId, slot).nonce;
        yes(nonce >= claimedBefore[slot], "a nonce is claimed once, and grows");
        claimedBefore[slot] = nonce + 1;
    }

    function changesSlot(uint8 how, uint32 slot, uint8 dice) internal {
        Slot memory s = held(jobId, slot);
        if (how == 0) {
            uint32[] memory slots = new uint32[](1);
            slots[0] = slot;
            vm.prank(cold(101 + (dice % 5)));
            market.activateSlots(jobId, dice % 5, slots);
            yes(dice % 5 < SEATS, "only a seat activates");
        } else if (how == 1) {
            uint64 deadline = uint64(time + (dice % 4));
            bytes[] memory signatures = seatSigns(market.evictionDigest(jobId, slot, s.nonce, deadline), quorum());
            market.evictSlot(jobId, slot, s.nonce, deadline, quorum(), signatures);
            eq(vault.getLock(s.lockId).amount, SLOT_STAKE, "an eviction costs no stake, and gives none back yet");
        } else if (how == 2) {
            uint64 deadline = market.activationDeadline(jobId, slot);
            market.expireClaim(jobId, slot);
            yes(access.activeTime() >= deadline, "a claim has its time");
        } else if (how == 3) {
            vm.prank(s.account);
            market.exitSlot(jobId, slot);
        } else {
            market.releaseSlot(jobId, dice % 12, (dice / 12) % 2);
        }
    }

    function changesMarket(uint8 how, address worker, uint8 dice) internal {
        uint64 before = access.activeTime();
        vm.prank([GUARDIAN, GUARDIAN, worker, worker, treasury, submitter, submitter, submitter][how]);
        if (how == 0) access.pause(dice % 4, (dice / 4) % 8);
        else if (how == 1) access.unpause();
        else if (how == 2) vault.requestUnbond(uint256(dice) * 4 ether);
        else if (how == 3) vault.withdraw(dice % 2);
        else if (how == 4) vault.withdrawCredits();
        else if (how == 5 && dice % 8 == 0) market.closeJob(jobId);
        else if (how < 7) market.pushTimeout(jobId);
        else if (dice % 2 == 0) escrow.withdrawRefund(jobId);
        else escrow.withdrawFees(treasury);
        eq(access.activeTime(), before, "time does not jump when a pause begins or ends");
    }

    /// @dev Any three seats, or all four.
    function someQuorum(uint8 dice) internal pure returns (uint8[] memory) {
        return seatsOf(15 & ~(uint256(1) << (dice % 5)));
    }

    function posts(uint8 dice, uint256 amount) internal {
        cumulative[1 + (dice % 2)] += amount * 0.01 ether;
        records.push(postRecord(cheque(jobId, uint64(records.length), cumulative[1], cumulative[2]), someQuorum(dice)));
    }

    function draws(uint8 which, uint256 index) internal {
        if (records.length == 0) return;
        Cheque memory c = records[which % records.length];
        uint256 amount = draw(c, index);
        isRecord(c, RecordState.Active);
        (uint256 keep, , uint256 returned) = escrow.keepOf(jobId, cold(1 + index));
        yes(amount == 0 || escrow.claimed(jobId, cold(1 + index)) <= keep, "nobody draws beyond its keep");
        if (returned != 0) took(Path.PayReturned);
    }

    // --- cases

    /// @dev Cases about seats are rare: they soon leave no quorum for anything else.
    function accuses(uint8 how, uint8 x, uint8 y) internal {
        uint32 slot = someSlot(x);
        Accusation memory what = y >= 224 ? ofSeat(x % 4, 0) : accuse(jobId, slot, held(jobId, slot).nonce, y / 160);
        address party = accounts(y % (WORKERS + SEATS + 2));
        if (how < 7) {
            bool known = court.getCase(court.caseIdOf(what)).state != CaseState.None;
            uint96 keep = uint96(x) * 0.01 ether;
            bytes32 caseId = court.report(what, keep, votesOf(what, keep, someQuorum(y)));
            checkOnlyReport(caseId);
            if (known) took(Path.VoteAdded);
            else cases.push(caseId);
        } else if (how < 12) {
            cases.push(complainBy(party, what));
        } else if (how < 15) {
            if (records.length != 0) cases.push(complainBy(party, falseRecord(records[records.length - 1])));
        } else {
            cases.push(y >= 160 ? seatEquivocation(jobId, x % 4, y % 4) : equivocation(slot, y % 4));
        }
    }

    function checkOnlyReport(bytes32 caseId) internal view {
        uint256 lockId = court.getCase(caseId).lockId;
        for (uint256 i = 0; i < cases.length; ++i) {
            if (cases[i] == caseId || ended[cases[i]] != 0) continue;
            Case memory other = court.getCase(cases[i]);
            yes(other.appealUntil == 0 || other.lockId != lockId, "a lock has one open report");
        }
    }

    function appeals(bytes32 caseId, uint8 dice) internal {
        Case memory c = court.getCase(caseId);
        appealBy(dice < 128 ? c.accused : accounts(dice % (WORKERS + SEATS + 2)), caseId);
        yes(access.activeTime() < c.appealUntil, "an appeal comes in its window");
        took(court.getArbitration(caseId).bondOnly ? Path.AppealFromFreeStake : Path.AppealFromLock);
    }

    function rulings(bytes32 caseId, uint8 dice) internal {
        Ruling ruling = Ruling(1 + (dice % 3));
        arbitrator.submitRuling(caseId, ruling, verdicts(caseId, ruling, 2 + (dice % 2)));
    }

    function drawsFee(bytes32 caseId, uint8 member) internal {
        feesDrawn += arbitrator.settleFee(caseId, member);
        took(Path.FeeDrawn);
    }

    function executes(bytes32 caseId) internal {
        uint256[] memory had = new uint256[](WORKERS + SEATS + 2);
        for (uint256 i = 0; i < had.length; ++i) had[i] = bonded(accounts(i));
        uint256 sum = vaultSum();
        court.execute(caseId);
        Case memory c = court.getCase(caseId);
        Arbitration memory d = court.getArbitration(caseId);
        yes(ended[caseId] == 0, "executed once");
        yes(c.previous == 0 || ended[c.previous] != 0, "and in order");
        eq(vaultSum(), sum, "what is slashed is credited");
        yes((c.outcome == CaseState.Overturned) == (c.ruling > Ruling.Upheld), "outcome by ruling");
        for (uint256 i = 0; i < had.length; ++i) checkLoss(c, d, i, had[i] - bonded(accounts(i)));
        if (c.outcome == CaseState.Upheld) {
            bytes32 offenceId = d.offenceId == 0 ? caseId : d.offenceId;
            if (c.slashed == FEE) took(Path.FeeOnly);
            yes(c.slashed <= FEE || !slashed[offenceId], "an offence is slashed once");
            if (c.slashed > FEE) slashed[offenceId] = true;
        }
        ended[caseId] = fingerprint(c);
        took(pathOf(c));
    }

    /// @dev Only a convict loses a slash, and only who complained or appealed loses a bond.
    function checkLoss(Case memory c, Arbitration memory d, uint256 index, uint256 lost) internal view {
        address who = accounts(index);
        bool upheld = c.outcome == CaseState.Upheld;
        bool guilty = upheld && (who == c.accused || (index >= WORKERS && (c.accusedSeats >> (index - WORKERS)) & 1 == 1));
        if (guilty) yes(vault.isBanned(who), "a convict is banned");
        if (who == d.party && c.outcome != CaseState.Inconclusive) {
            if (upheld == (c.reporters != 0)) lost -= d.bond;
            else if (upheld) return yes(lost <= d.fee, "a true complaint costs the fee at most");
        }
        yes(lost <= (guilty ? c.slashAsk : 0), "slash <= severity, and of a convict only");
        if (who == c.accused) eq(lost, c.slashed, "the slash that the case names");
    }

    function pathOf(Case memory c) internal pure returns (Path) {
        if (c.kind == ViolationKind.Equivocation) return Path.Equivocation;
        if (c.kind == ViolationKind.VerifierEquivocation) return Path.SeatEquivocation;
        if (c.kind == ViolationKind.BadAggregate) return c.outcome == CaseState.Upheld ? Path.SeatConvicted : Path.SeatKept;
        Path upheld = c.reporters == 0 ? Path.ComplaintUpheld : Path.ReportUpheld;
        if (c.kind == ViolationKind.FalseRecord) upheld = Path.RecordFalse;
        return Path(uint8(upheld) + uint8(c.outcome) - uint8(CaseState.Upheld));
    }

    /// @dev All of a case but which votes are settled.
    function fingerprint(Case memory c) internal pure returns (bytes32) {
        c.unsettled = 0;
        return keccak256(abi.encode(c));
    }

    /// @dev A slash moves this from bonds to credits.
    function vaultSum() internal view returns (uint256) {
        (uint256 bonded_, , uint256 credits_) = vault.totals();
        return bonded_ + credits_;
    }

    function settlesBond(bytes32 caseId, uint8 seatIndex) internal {
        Case memory c = court.getCase(caseId);
        (uint256 had, uint256 accusedHad, uint256 sum) = (bonded(cold(101 + seatIndex)), credits(c.accused), vaultSum());
        court.settleBond(caseId, seatIndex);
        uint256 lost = c.outcome == CaseState.Overturned ? c.bond : 0;
        eq(vaultSum(), sum, "what is lost is credited");
        eq(bonded(cold(101 + seatIndex)), had - lost, "a bond is lost whole, or returns whole");
        eq(credits(c.accused), accusedHad + lost / 2, "half of it to the accused");
    }

    /// @notice Whatever has happened, calls that anybody may make end every case and the job, and free every lock.
    function windUp() external {
        vm.warp(time += 1 days);
        for (uint256 i = 0; i < cases.length; ++i) {
            if (ended[cases[i]] == 0) executes(cases[i]);
            uint8[] memory seats = seatsOf(court.getCase(cases[i]).unsettled);
            for (uint256 k = 0; k < seats.length; ++k) settlesBond(cases[i], seats[k]);
        }
        while (market.getJob(jobId).state != JobState.Settled) {
            vm.warp(time += 1 days);
            market.pushTimeout(jobId);
        }
        for (uint8 i = 0; i < SEATS; ++i) registry.releaseSeat(jobId, i);
        for (uint32 i = 0; i < 12; ++i) {
            for (uint32 n = 0; n <= held(jobId, i).nonce; ++n) {
                if (vault.getLock(market.getAssignment(jobId, i, n).lockId).state == LockState.Live) market.releaseSlot(jobId, i, n);
            }
        }
        for (uint256 i = 0; i < WORKERS + SEATS + 2; ++i) eq(locked(accounts(i)), 0, "all stake is free");
        nothingStays();
    }

    // --- what must hold

    /// @dev Workers, seats, the two others with stake, then those who only get credits.
    function accounts(uint256 i) internal view returns (address) {
        if (i < WORKERS) return cold(1 + i);
        if (i < WORKERS + SEATS) return cold(101 + i - WORKERS);
        i -= WORKERS + SEATS;
        return i < 5 ? [submitter, cold(APPELLANT), treasury, address(court), address(arbitrator)][i] : panel()[i - 5];
    }

    function checkVault() external view {
        (uint256 bonded_, uint256 unbonding, uint256 credits_) = vault.totals();
        yes(token.balanceOf(address(vault)) >= bonded_ + unbonding + credits_, "the vault holds what it owes");
        address[] memory who = new address[](WORKERS + SEATS + 8);
        for (uint256 i = 0; i < who.length; ++i) who[i] = accounts(i);
        uint256[] memory live = liveLocks(who);
        uint256 sumBonded = 0;
        uint256 sumUnbonding = 0;
        uint256 sumCredits = 0;
        for (uint256 i = 0; i < who.length; ++i) {
            (uint256 b, uint256 l, , uint256 u, uint256 c, ) = vault.stakeOf(who[i]);
            yes(l <= b, "locked <= bonded");
            eq(live[i], l, "locked = sum of live locks");
            sumBonded += b;
            sumUnbonding += u;
            sumCredits += c;
        }
        eq(sumBonded, bonded_, "bonded = sum");
        eq(sumUnbonding, unbonding, "unbonding = sum");
        eq(sumCredits, credits_, "credits = sum");
    }

    /// @dev What the locks of each account hold.
    function liveLocks(address[] memory who) internal view returns (uint256[] memory sums) {
        sums = new uint256[](who.length);
        for (uint256 id = 1; ; ++id) {
            Lock memory l = vault.getLock(id);
            if (l.state == LockState.None) return sums;
            yes(l.pledged <= l.amount, "pledged <= locked");
            for (uint256 i = 0; i < who.length; ++i) if (who[i] == l.account) sums[i] += l.amount;
        }
    }

    function checkEscrow() external view {
        (uint256 budget, uint256 total, uint256 claimed, uint256 fee, uint256 refund, , bool settled) = escrow.jobMoney(
            jobId
        );
        eq(token.balanceOf(address(escrow)), escrow.owed(), "the escrow holds what it owes");
        yes(claimed <= total, "claimed <= paid");
        yes(total + fee <= budget, "paid + fee <= budget");
        if (settled) eq(total + fee + refund, budget, "budget = paid + fee + refund");
        eq(escrow.claimed(jobId, cold(1)) + escrow.claimed(jobId, cold(2)), claimed, "claimed = sum");
        yes(escrow.claimed(jobId, cold(1)) <= cumulative[1] && escrow.claimed(jobId, cold(2)) <= cumulative[2], "<= leaf");
    }

    function works(SlotState state) internal pure returns (bool) {
        return state == SlotState.Claimed || state == SlotState.Active || state == SlotState.Exiting;
    }

    function checkSlots() external view {
        uint256 count = 0;
        bool running_ = market.getJob(jobId).state == JobState.Active;
        for (uint32 i = 0; i < 12; ++i) {
            Slot memory present = held(jobId, i);
            for (uint32 n = 0; n <= present.nonce; ++n) {
                Slot memory s = market.getAssignment(jobId, i, n);
                if (works(s.state)) eq(n, present.nonce, "only the last assignment works");
                // Who has left counts until somebody claims the slot or the lock is given back.
                bool last = n == present.nonce || (n + 1 == present.nonce && present.state == SlotState.Vacant);
                if (works(s.state) || (s.state == SlotState.Cooling && last)) ++count;
                if (s.state == SlotState.Vacant || s.state == SlotState.Released) continue;
                if (s.state == SlotState.Terminated) continue;
                Lock memory l = vault.getLock(s.lockId);
                yes(l.state == LockState.Live && l.account == s.account, "who answers has a live lock for it");
                eq(l.amount, SLOT_STAKE, "of the slot's stake");
            }
            if (running_) yes(works(present.state) || present.state == SlotState.Vacant, "worked on or vacant");
            for (uint32 j = i + 1; j < (i / 3 + 1) * 3; ++j) {
                Slot memory other = held(jobId, j);
                yes(!works(present.state) || !works(other.state) || other.account != present.account, "one replica a stage");
            }
        }
        eq(market.getJob(jobId).slotsClaimed, count, "slots held");
    }

    function checkSeats() external view {
        uint256 gone = 0;
        for (uint8 i = 0; i < SEATS; ++i) {
            Seat memory s = registry.getSeat(jobId, i);
            Lock memory l = vault.getLock(s.lockId);
            yes(l.state == LockState.Live && l.account == s.account, "a seat has its holder's live lock");
            yes(l.amount <= SEAT_STAKE + RESERVE, "a lock never grows");
            yes(vault.isBanned(s.account) == (s.state == SeatState.Terminated), "who loses the seat is banned");
            if (s.state == SeatState.Terminated) ++gone;
            else yes(l.amount - l.pledged >= SEAT_STAKE, "no bond touches the stake");
        }
        eq(escrow.cover(jobId), gone < 3 ? (3 - gone) * SEAT_STAKE : 0, "cover");
    }

    function checkCases() external view {
        (uint256 open, uint256 rewards, uint256 fees, uint256 pledged, uint256 holds) = (0, 0, 0, 0, 0);
        for (uint256 i = 0; i < cases.length; ++i) {
            Case memory c = court.getCase(cases[i]);
            Arbitration memory d = court.getArbitration(cases[i]);
            if (c.appealUntil != 0) yes(c.reporters >= 3 && c.bond * c.reporters >= c.slashAsk, "a quorum, whose bonds cover the slash");
            eq(c.reporters, seatsOf(c.voted).length, "a seat counts once");
            eq(c.voted & c.accusedSeats, 0, "nobody votes in its own case");
            rewards += seatsOf(c.unsettled).length * c.rewardEach;
            pledged += seatsOf(c.unsettled).length * c.bond;
            fees += d.paid;
            if (c.state == CaseState.Executed) {
                eq(fingerprint(c), ended[cases[i]], "an ended case never changes");
                continue;
            }
            ++open;
            if (!d.bondOnly) pledged += d.bond;
            if (c.accusedSeats != 0) continue;
            ++holds;
            yes(vault.getLock(c.lockId).state == LockState.Live && vault.getLock(c.lockId).holds > 0, "an open case holds its lock");
        }
        for (uint256 id = 1; vault.getLock(id).state != LockState.None; ++id) {
            pledged -= vault.getLock(id).pledged;
            holds -= vault.getLock(id).holds;
        }
        eq(pledged + holds, 0, "pledges and holds are those of the cases");
        eq(market.getJob(jobId).openCases, open, "open cases of the job");
        if (market.getJob(jobId).state == JobState.Settled) eq(open, 0, "settled without an open case");
        eq(credits(address(court)), rewards, "the court holds what reporters are due");
        eq(credits(address(arbitrator)), fees - feesDrawn, "the arbitrator holds what members are due");
    }
}

contract InvariantsTest is Check {
    struct FuzzSelector {
        address addr;
        bytes4[] selectors;
    }

    error ActFailed(bytes why);

    Actors internal actors;

    function setUp() public {
        actors = new Actors();
        actors.start();
    }

    function targetContracts() public view returns (address[] memory targets) {
        targets = new address[](1);
        targets[0] = address(actors);
    }

    function targetSelectors() public view returns (FuzzSelector[] memory targets) {
        targets = new FuzzSelector[](1);
        targets[0] = FuzzSelector(address(actors), new bytes4[](1));
        targets[0].selectors[0] = Actors.act.selector;
    }

    function invariant_EveryActDoesWhatItShould() public view {
        if (actors.failure().length != 0) revert ActFailed(actors.failure());
    }

    function invariant_VaultConserves() public view {
        actors.checkVault();
    }

    function invariant_EscrowConserves() public view {
        actors.checkEscrow();
    }

    function invariant_SlotsHoldLiveLocks() public view {
        actors.checkSlots();
    }

    function invariant_SeatsHoldTheirLocks() public view {
        actors.checkSeats();
    }

    function invariant_CasesHoldTheirLocks() public view {
        actors.checkCases();
    }

    /// @dev Fixed seeds. Without this test the invariants might hold only because nothing happens.
    function test_TheActsReachEveryOutcome() public {
        uint256 missing = (2 << uint8(type(Path).max)) - 1;
        for (uint256 markets = 0; markets < 12; ++markets) {
            setUp();
            for (uint256 i = 0; i < 150; ++i) {
                actors.act(1_000 * markets + i);
                if (i % 10 != 9) continue;
                actors.checkCases();
                actors.checkSeats();
            }
            invariant_EveryActDoesWhatItShould();
            actors.checkSlots();
            actors.windUp();
            actors.checkVault();
            actors.checkEscrow();
            missing &= ~actors.reached();
        }
        eq(missing, 0, "paths that were not taken, a bit each");
    }
}
