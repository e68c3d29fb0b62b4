// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ruling} from "../interfaces/IArbitrator.sol";
import {Cheque} from "../interfaces/IJobEscrow.sol";
import {IJobMarket, JobTerms} from "../interfaces/IJobMarket.sol";
import {ISeatRegistry} from "../interfaces/ISeatRegistry.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {Accusation, IViolationCourt, ViolationKind, Vote} from "../interfaces/IViolationCourt.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";

/// @notice Says yes to every signature, as a contract account may.
contract YesWallet {
    function isValidSignature(bytes32, bytes calldata) external pure returns (bytes4) {
        return 0x1626ba7e;
    }
}

/// @notice The threats of docs/threats.md that have no other test of their name.
contract ThreatsTest is ArbitrationFixture {
    function setUp() public {
        begin();
    }

    /// @dev All that the accused and its friends own.
    function wealth(address[5] memory who) internal view returns (uint256 sum) {
        for (uint256 i = 0; i < who.length; ++i) sum += bonded(who[i]) + credits(who[i]);
    }

    function test_UnbondingDoesNotFrontRunASlash() public {
        bytes32 caseId = quorate(a);
        strip(); // all that is free goes; the lock stays
        vm.warp(T0 + 4);
        court.execute(caseId);
        eq(court.getCase(caseId).slashed, ASK, "the whole slash");
    }

    function test_NoActionOfTheSameBlockBlocksASlash() public {
        bytes32 caseId = quorate(a);
        vm.warp(T0 + 4);
        strip();
        vm.startPrank(cold(1));
        market.exitSlot(jobId, 0);
        vault.revokeSigner();
        vm.stopPrank();
        court.execute(caseId);
        eq(court.getCase(caseId).slashed, ASK, "slashed in that second all the same");
    }

    function test_ASlashDoesNotLapse() public {
        bytes32 caseId = quorate(a);
        vm.warp(T0 + 400 days);
        court.execute(caseId);
        eq(court.getCase(caseId).slashed, ASK, "a year later");
    }

    function test_ASelfSlashToExitEarlyLosesMoney() public {
        address[5] memory friends = [cold(1), cold(101), cold(102), cold(103), submitter];
        uint256 before = wealth(friends);
        bytes32 caseId = quorate(a);
        vm.warp(T0 + 4);
        court.execute(caseId);
        settles(caseId);
        eq(before - wealth(friends), 35 ether, "what the treasury got");
        vm.prank(cold(1));
        vault.requestUnbond(STAKE - ASK);
        vm.expectPartialRevert(IStakeVault.NotMatured.selector); // and unbonding takes as long as ever
        vm.prank(cold(1));
        vault.withdraw(0);
    }

    function test_AKnownVoteDoesNotEndABatchEarly() public {
        quorate(a);
        eq(court.getCase(reportBy(a, 15)).reporters, 4, "the new vote after three known ones");
    }

    /// @dev What convicts at once takes the whole stake, whatever the parameters are.
    function test_NobodyConfessesToALesserOffence() public view {
        (uint256 ask, ) = court.quoteBond(jobId, ViolationKind.Equivocation);
        eq(ask, SLOT_STAKE, "a worker");
        (ask, ) = court.quoteBond(jobId, ViolationKind.VerifierEquivocation);
        eq(ask, SEAT_STAKE, "a seat");
    }

    function test_AReportIsNotReplayed() public {
        uint256 other = post();
        for (uint256 i = 101; i <= 104; ++i) seat(other, i);
        claimSlot(other, 0, 1);
        Vote[] memory votes = votesOf(a, 0, quorum());
        Accusation[3] memory elsewhere;
        (elsewhere[0], elsewhere[1], elsewhere[2]) = (a, a, a);
        elsewhere[0].jobId = other;
        elsewhere[1].accusedId = 3;
        elsewhere[2].commitmentHash = bytes32(uint256(1));
        for (uint256 i = 0; i < 3; ++i) {
            vm.expectPartialRevert(IViolationCourt.BadReportSignature.selector);
            court.report(elsewhere[i], 0, votes);
        }
        vm.chainId(5);
        vm.expectPartialRevert(IViolationCourt.BadReportSignature.selector);
        court.report(a, 0, votes);
        vm.chainId(31337);
        court.report(a, 0, votes);
    }

    function test_AFlashStakedVerifierIsNoCandidate() public {
        uint256 other = post();
        join(105);
        vm.expectRevert(
            abi.encodeWithSelector(
                ISeatRegistry.StakeTooYoung.selector,
                cold(105),
                SEAT_LOCK,
                0,
                block.timestamp + 1,
                block.timestamp
            )
        );
        vm.prank(cold(105));
        registry.applySeat(other);
        seat(other, 105);
        vm.expectRevert(
            abi.encodeWithSelector(
                IStakeVault.InsufficientFreeStake.selector,
                cold(105),
                STAKE,
                STAKE - SEAT_LOCK
            )
        );
        vm.prank(cold(105)); // nor does it leave with the stake
        vault.requestUnbond(STAKE);
    }

    function test_SybilHeadsCostAStakeEach() public {
        uint256 other = post();
        stake(cold(105), SEAT_LOCK - 1);
        grant(105);
        vm.expectRevert(
            abi.encodeWithSelector(
                ISeatRegistry.SeatStakeMissing.selector,
                cold(105),
                SEAT_LOCK,
                SEAT_LOCK - 1
            )
        );
        vm.prank(cold(105));
        registry.applySeat(other);
    }

    function test_SpamComplaintsPayTheAccused() public {
        for (uint256 i = 0; i < 2; ++i) decided(complainBy(cold(101), accuse(jobId, 0, 0, i)), Ruling.Overturned);
        eq(credits(cold(1)), COMPLAINT_BOND, "half of each bond");
        eq(bonded(cold(101)), STAKE - 2 * COMPLAINT_BOND, "from the seat");
        eq(bonded(cold(1)), STAKE, "and nothing of its stake");
    }

    function test_AFrontRunReportPaysWhoSignedIt() public {
        Vote[] memory votes = votesOf(a, 0, quorum());
        vm.prank(address(0xBAD)); // copied it from the queue of transactions
        bytes32 caseId = court.report(a, 0, votes);
        vm.warp(T0 + 4);
        court.execute(caseId);
        settles(caseId);
        eq(credits(cold(101)), 5 ether, "the seat");
        eq(credits(address(0xBAD)), 0, "not the carrier");
    }

    function test_AnybodyAppealsForAnOfflineAccused() public {
        bytes32 caseId = appealed();
        rules(caseId, Ruling.Overturned);
        court.execute(caseId);
        settles(caseId);
        eq(bonded(cold(1)), STAKE, "stake whole");
        yes(credits(cold(1)) > 0, "and compensated, without an act of its own");
        eq(bonded(cold(APPELLANT)), STAKE, "the helper has its bond back");
    }

    function test_ASilentArbitratorCostsNobodyStake() public {
        bytes32 caseId = appealed();
        vm.warp(block.timestamp + 8);
        court.execute(caseId);
        settles(caseId);
        eq(bonded(cold(1)) + bonded(cold(101)) + bonded(cold(102)) + bonded(cold(APPELLANT)), 4 * STAKE, "all of it");
    }

    /// @dev The mirror of what the cost tests measure: the same call, after a hundred others have come.
    function test_NoCallLoopsOverTheActors() public {
        uint256 one = costOfAClaim(20);
        for (uint256 i = 200; i < 300; ++i) stake(cold(i), STAKE);
        uint256 other = post();
        for (uint256 i = 101; i <= 104; ++i) seat(other, i);
        uint256 many = costOfAClaim(21);
        yes(many < one + one / 50, "no more than two per cent apart");
    }

    function costOfAClaim(uint256 id) internal returns (uint256 used) {
        join(id);
        address signer = hot(id);
        vm.prank(signer);
        used = gasleft();
        market.claimSlot(jobId, uint32(id - 14)); // slots 6 and 7, which nobody has had
        used -= gasleft();
    }

    function test_AnOldWorkersClaimDoesNotDrainItsSuccessor() public {
        vm.warp(T0 + 50);
        Cheque memory old = postRecord(cheque(jobId, 1, cold(1), 5 ether, cold(3), 0));
        convicted(jobId, 0, 0, 1);
        join(3);
        claimSlot(jobId, 0, 3);
        Cheque memory c = postRecord(cheque(jobId, 2, cold(1), 5 ether, cold(3), 7 ether));
        vm.warp(T0 + 56);
        eq(draw(old, 0) + draw(c, 0), 0, "the convict");
        eq(draw(c, 1), 7 ether, "the successor");
    }

    function test_DustStakesAreRefused() public {
        JobTerms memory t = terms();
        t.slotStake = 1;
        vm.expectPartialRevert(IJobMarket.BadTerm.selector);
        market.postJob(t, "");
        t = terms();
        t.seatStake = 1;
        vm.expectPartialRevert(IJobMarket.BadTerm.selector);
        market.postJob(t, "");
    }

    /// @dev One base unit of budget binds stakes for as long as any job can: 30 days to gather and three times 90 to run.
    function test_AnEndlessJobEnds() public {
        JobTerms memory t = terms();
        (t.budget, t.plannedSeconds, t.claimDeadline) = (1, 90 days + 1, uint64(T0 + 30 days));
        vm.expectRevert(
            abi.encodeWithSelector(IJobMarket.BadTerm.selector, "plannedSeconds", 1, 90 days, 90 days + 1)
        );
        market.postJob(t, "");
        (t.plannedSeconds, t.claimDeadline) = (90 days, uint64(T0 + 30 days + 1));
        vm.expectRevert(
            abi.encodeWithSelector(
                IJobMarket.BadTerm.selector,
                "claimDeadline",
                T0 + 6,
                T0 + 30 days,
                T0 + 30 days + 1
            )
        );
        market.postJob(t, "");
        t.claimDeadline = uint64(T0 + 30 days);
        uint256 longest = post(t);
        for (uint256 i = 101; i <= 104; ++i) seat(longest, i);
        claimSlot(longest, 0, 2);
        vm.warp(T0 + 300 days);
        market.pushTimeout(longest);
        vm.warp(T0 + 300 days + 4);
        market.settleJob(longest);
        for (uint8 i = 0; i < 4; ++i) registry.releaseSeat(longest, i);
        eq(locked(cold(101)), SEAT_STAKE + RESERVE, "only the seat of the other job binds it");
    }

    function test_AGiantJobIsRefused() public {
        JobTerms memory t = terms();
        (t.stages, t.replicas) = (64, 17); // four seats: 4,352 streams, and 4,096 are the most
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.BadTerm.selector, "replicas", 1, 16, 17));
        market.postJob(t, "");
        t.replicas = 16;
        params.requireTerms(t, uint64(T0));
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.BadTerm.selector, "uri", 0, 256, 257));
        market.postJob(t, string(new bytes(257)));
        token.faucet(address(this), BUDGET);
        token.approve(address(escrow), BUDGET);
        market.postJob(t, string(new bytes(256)));
    }

    /// @dev Code at the address of a hot key (ERC-1271, or an account of ERC-7702) neither signs for it nor stops it.
    function test_CodeAtAKeysAddressDoesNotSignForIt() public {
        vm.etch(hot(101), address(new YesWallet()).code);
        Vote[] memory votes = votesOf(a, 0, quorum());
        bytes memory good = votes[0].signature;
        votes[0].signature = signed(hotKey(1), keccak256("anything"));
        vm.expectPartialRevert(IViolationCourt.BadReportSignature.selector);
        court.report(a, 0, votes);
        votes[0].signature = good;
        court.report(a, 0, votes);
    }

    /// @dev Windows run from the second in which a report comes in, whatever it says of time itself.
    function test_NoWindowRunsFromATimeThatAReportStates() public {
        Vote[] memory votes = votesOf(a, 0, quorum());
        Vote memory v = votes[0];
        v.deadline = type(uint64).max;
        v.signature = signed(
            hotKey(101),
            court.reportDigest(court.caseIdOf(a), cold(101), 0, v.evidenceHash, v.deadline)
        );
        vm.warp(T0 + 9);
        bytes32 caseId = court.report(a, 0, votes);
        eq(court.getCase(caseId).openedAt, T0 + 9, "opened when it came");
        eq(court.getCase(caseId).appealUntil, T0 + 13, "and the window from then on");
    }
}
