// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {SafeERC20} from "@openzeppelin/contracts/token/ERC20/utils/SafeERC20.sol";
import {ReentrancyGuardTransient} from "@openzeppelin/contracts/utils/ReentrancyGuardTransient.sol";
import {IMarket} from "../interfaces/IMarket.sol";
import {IPool} from "../interfaces/IPool.sol";
import {IPoolFactory} from "../interfaces/IPoolFactory.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {IVerifierRegistry} from "../interfaces/IVerifierRegistry.sol";
import {Job, LeaseId, Outcome, Terms} from "../interfaces/Types.sol";
import {PoolFactory} from "../periphery/PoolFactory.sol";
import {OddToken} from "./OddToken.sol";
import {PoolChecks} from "./PoolFixture.sol";

contract PoolFundingTest is PoolChecks {
    function test_APoolKeepsWhatItWasOpenedWith() public {
        vm.roll(77);
        Terms memory terms = poolTerms();
        vm.expectEmit();
        emit IPoolFactory.PoolOpened(2, STRANGER, "file", "text");
        vm.prank(STRANGER);
        assertEq(factory.open(terms, CLOSES_AT + 5, 1234, "file", "text"), 2, "number");

        IPool opened = factory.poolByNumber(2);
        (IPool.State memory state, Terms memory stored, uint256 backers) = opened.getPool();
        assertEq(keccak256(abi.encode(stored)), keccak256(abi.encode(terms)), "terms");
        assertEq(state.organizer, STRANGER, "organizer");
        assertEq(state.closesAt, CLOSES_AT + 5, "closing time");
        assertEq(state.openedBlock, 77, "block");
        assertEq(state.target, TARGET, "target");
        assertEq(state.minPledge, 1234, "smallest pledge");
        assertEq(state.pledged + backers, 0, "pledges");
        assertEq(factory.poolCount(), 2, "pools");
        assertEq(factory.poolOfAccount(address(opened)), 2, "the pool of the account");
        assertEq(factory.poolOfJobFile(STRANGER, terms.jobFile), 2, "the pool of the job file");
        assertTrue(address(opened) != address(pool), "an account of its own");
    }

    function test_APoolIsRefusedOutsideItsBounds() public {
        Terms memory terms = poolTerms();
        _expectOutOfBounds("closesAt", START, START + 1, START + MAX_DURATION);
        factory.open(terms, START, MIN_PLEDGE, "f", "p");
        _expectOutOfBounds("closesAt", START + MAX_DURATION + 1, START + 1, START + MAX_DURATION);
        factory.open(terms, START + MAX_DURATION + 1, MIN_PLEDGE, "f", "p");
        _expectOutOfBounds("minPledge", 62, 63, TARGET);
        factory.open(terms, CLOSES_AT, 62, "f", "p");
        _expectOutOfBounds("minPledge", TARGET + 1, 63, TARGET);
        factory.open(terms, CLOSES_AT, TARGET + 1, "f", "p");
        _expectOutOfBounds("jobFile", 65_537, 1, 65_536);
        factory.open(terms, CLOSES_AT, MIN_PLEDGE, new bytes(65_537), "p");
        _expectOutOfBounds("proposal", 32_769, 1, 32_768);
        factory.open(terms, CLOSES_AT, MIN_PLEDGE, "f", new bytes(32_769));
        factory.open(terms, START + MAX_DURATION, 63, new bytes(65_536), new bytes(32_768));
    }

    function test_APoolIsRefusedIfTheMarketWouldRefuseItsJob() public {
        Terms memory terms = poolTerms();
        terms.deadline = MAX_DURATION + 1;
        _expectOutOfBounds("deadline", START + MAX_DURATION + 1, START + 1, START + MAX_DURATION);
        factory.open(terms, CLOSES_AT, MIN_PLEDGE, "f", "p");

        remove(verifier);
        vm.expectPartialRevert(IVerifierRegistry.NotAdmitted.selector);
        factory.open(poolTerms(), CLOSES_AT, MIN_PLEDGE, "f", "p");
    }

    function test_AnOrganizerCannotReserveTheJobForItsOwnWorkers() public {
        Terms memory terms = poolTerms();
        terms.allowedWorkers = only(ORGANIZER);
        _expectOutOfBounds("allowedWorkers", 1, 0, 0);
        factory.open(terms, CLOSES_AT, MIN_PLEDGE, "f", "p");
    }

    function test_TheCodeOfAllPoolsIsNoPool() public {
        pool = IPool(PoolFactory(address(factory)).implementation());
        assertEq(factory.poolOfAccount(address(pool)), 0, "its number");
        vm.expectPartialRevert(IPool.PoolIsFull.selector);
        pledgeApproved(FIRST, MIN_PLEDGE);
        expectRefusedRefund(FIRST, IPool.NothingToRefund.selector);
        expectRefusedPosting(IPool.NotOrganizer.selector);
        vm.expectPartialRevert(IPool.NotFactory.selector);
        pool.initialize(STRANGER, poolTerms(), CLOSES_AT, MIN_PLEDGE);
    }

    function test_PledgesAddUpAndStopAtTheTarget() public {
        pledge(FIRST, MIN_PLEDGE);
        vm.expectEmit();
        emit IPool.Pledged(FIRST, 1);
        pledgeApproved(FIRST, 1);
        assertEq(pledge(SECOND, WALLET), TARGET - MIN_PLEDGE - 1, "what was missing");
        assertEq(token.balanceOf(SECOND), WALLET - (TARGET - MIN_PLEDGE - 1), "the backer's wallet");
        assertEq(token.balanceOf(address(pool)), TARGET, "the pool's money");
        vm.expectPartialRevert(IPool.PoolIsFull.selector);
        pledgeApproved(THIRD, MIN_PLEDGE);

        IPool.Pledge[] memory pledges = pool.listPledges(0, 100);
        assertEq(pledges.length, 2, "backers");
        assertEq(pledges[0].backer, FIRST, "the first backer");
        assertEq(pledges[0].amount, MIN_PLEDGE + 1, "its pledges");
        assertEq(pool.listPledges(1, 2)[0].backer, SECOND, "the second page");
        assertEq(pool.listPledges(5, 9).length, 0, "a page past the end");
    }

    function test_OnlyThePledgeThatFillsThePoolMayBeSmall() public {
        vm.expectRevert(abi.encodeWithSelector(IPool.PledgeTooSmall.selector, MIN_PLEDGE));
        pledgeApproved(FIRST, MIN_PLEDGE - 1);
        pledge(FIRST, TARGET - 2);
        vm.expectPartialRevert(IPool.PledgeTooSmall.selector);
        pledgeApproved(SECOND, 1);
        assertEq(pledge(SECOND, 2), 2, "the last pledge");
    }

    function test_APoolThatIsNotFilledInTimeReturnsEveryPledge() public {
        vm.warp(CLOSES_AT - 1);
        pledge(FIRST, TARGET - 1);
        wait(1);
        vm.expectRevert(abi.encodeWithSelector(IPool.PoolIsClosed.selector, CLOSES_AT));
        pledgeApproved(SECOND, 1);
        vm.expectRevert(abi.encodeWithSelector(IPool.PoolIsNotFull.selector, 1));
        postPoolJob();
        refund(FIRST);
        assertEq(token.balanceOf(FIRST), WALLET, "the backer's wallet");
    }

    function test_APledgeIsTakenBackOnceWhileThePoolIsNotFull() public {
        pledge(FIRST, FIRST_PLEDGE);
        pledge(SECOND, SECOND_PLEDGE);
        vm.expectEmit();
        emit IPool.PledgeRefunded(FIRST, FIRST_PLEDGE);
        refund(FIRST);
        assertEq(token.balanceOf(FIRST), WALLET, "the backer's wallet");
        expectRefusedRefund(FIRST, IPool.NothingToRefund.selector);
        expectRefusedRefund(ORGANIZER, IPool.NothingToRefund.selector);
        (IPool.State memory state, , uint256 backers) = pool.getPool();
        assertEq(state.pledged, SECOND_PLEDGE, "pledged");
        assertEq(backers, 1, "backers");

        pledge(FIRST, MIN_PLEDGE);
        assertEq(pool.getPledge(FIRST).amount, MIN_PLEDGE, "a new pledge");
    }

    function test_ADonationFillsNoPoolAndEnlargesNoPledge() public {
        pledge(FIRST, FIRST_PLEDGE);
        donate(TARGET);
        expectRefusedPosting(IPool.PoolIsNotFull.selector);
        assertEq(refund(FIRST), FIRST_PLEDGE, "refund");
    }

    function test_PoolsShareNoMoney() public {
        pledge(FIRST, FIRST_PLEDGE);
        IPool earlier = pool;
        pool = open(poolTerms());
        startTraining();
        closeRound(lastRecord());
        wait(CONTINUING);
        assertRefunds(TARGET - sumEarnings());
        pool = earlier;
        expectRefusedRefund(SECOND, IPool.NothingToRefund.selector);
        assertEq(refund(FIRST), FIRST_PLEDGE, "the pledge to the other pool");
    }

    function test_ATokenThatKeepsAPartOrMovesNothingIsRefused() public {
        approve(FIRST);
        approve(SECOND);
        token.keep(true);
        vm.expectRevert(abi.encodeWithSelector(IPool.InexactTransfer.selector, 10_000, 9900));
        pledgeApproved(FIRST, 10_000);
        token.keep(false);
        pledge(FIRST, 10_000);

        token.lie(true);
        vm.expectPartialRevert(SafeERC20.SafeERC20FailedOperation.selector);
        pledgeApproved(SECOND, 10_000);
        expectRefusedRefund(FIRST, SafeERC20.SafeERC20FailedOperation.selector);
    }

    function test_ATokenCannotEnterAPoolAgain() public {
        pledge(FIRST, FIRST_PLEDGE);
        bytes[6] memory calls = [
            abi.encodeCall(pool.pledge, (MIN_PLEDGE)),
            abi.encodeCall(pool.postJob, ()),
            abi.encodeCall(pool.postSuccessor, (poolTerms(), "")),
            abi.encodeCall(pool.quoteSuccessor, ()),
            abi.encodeCall(pool.checkStall, ()),
            abi.encodeCall(pool.refund, ())
        ];
        for (uint256 i = 0; i < calls.length; ++i) {
            token.callBack(address(pool), calls[i]);
            pledge(SECOND, SECOND_PLEDGE);
            _assertReentryWasRefused();
            refund(SECOND);
            _assertReentryWasRefused();
        }
        pledge(SECOND, WALLET);
        postPoolJob();
        _assertReentryWasRefused();
    }

    function _assertReentryWasRefused() private view {
        bytes4 expected = ReentrancyGuardTransient.ReentrancyGuardReentrantCall.selector;
        assertEq(bytes32(bytes4(token.answer())), bytes32(expected), "the error of the inner call");
    }

    function _expectOutOfBounds(string memory term, uint256 value, uint256 lowest, uint256 highest) private {
        vm.expectRevert(abi.encodeWithSelector(IMarket.TermOutOfBounds.selector, term, value, lowest, highest));
    }
}

contract PoolJobTest is PoolChecks {
    function test_OnlyTheOrganizerPostsAndTheDeadlineCountsFromThen() public {
        fill();
        vm.warp(POSTING_ENDS_AT - 1);
        vm.expectRevert(abi.encodeWithSelector(IPool.NotOrganizer.selector, ORGANIZER));
        vm.prank(FIRST);
        pool.postJob();
        postPoolJob();

        (Job memory job, Terms memory posted, ) = lens.getJob(jobId);
        Terms memory terms = poolTerms();
        terms.deadline = clock() + JOB_DURATION;
        assertEq(keccak256(abi.encode(posted)), keccak256(abi.encode(terms)), "terms");
        assertEq(job.submitter, address(pool), "submitter");
        assertEq(getPool().jobs[0], jobId, "the pool's job");
        assertEq(vault.escrow(), TARGET, "escrow");
        assertEq(token.allowance(address(pool), address(vault)), 0, "the allowance that remains");
    }

    function test_AJobThatIsNeverPostedCostsNothing() public {
        fill();
        vm.warp(POSTING_ENDS_AT - 1);
        vm.expectRevert(abi.encodeWithSelector(IPool.PledgesAwaitPosting.selector, POSTING_ENDS_AT));
        refund(FIRST);
        wait(1);
        expectRefusedPosting(IPool.PostingIsOver.selector);
        assertRefunds(TARGET);
        assertEq(token.balanceOf(THIRD), WALLET, "the last backer's wallet");
    }

    function test_TheTimeToPostCountsFromTheLastPledge() public {
        pledge(FIRST, FIRST_PLEDGE);
        assertEq(getPool().filledAt, 0, "not full");
        vm.warp(CLOSES_AT - 1);
        pledge(SECOND, WALLET);
        vm.expectRevert(abi.encodeWithSelector(IPool.PledgesAwaitPosting.selector, clock() + 1 days));
        refund(FIRST);
        wait(1 days - 1);
        postPoolJob();
    }

    function test_ARejectedJobIsPostedAgainOrCostsNothing() public {
        fill();
        postPoolJob();
        bytes32 rejected = jobId;
        expectRefusedPosting(IMarket.JobHasNotEnded.selector);
        wait(ACCEPTANCE);
        expectRefusedRefund(FIRST, IPool.PledgesAwaitPosting.selector);
        postPoolJob();
        assertTrue(jobId != rejected, "another job");
        assertEq(vault.escrow(), TARGET, "escrow");
        vm.warp(POSTING_ENDS_AT);
        assertRefunds(TARGET);
    }

    function test_AJobThatIsClosedBeforeItsAcceptanceIsPostedAgainInTheSameSecond() public {
        fill();
        for (uint256 i = 0; i < 3; ++i) {
            postPoolJob();
            closeAsOrganizer();
        }
        vm.warp(POSTING_ENDS_AT);
        assertRefunds(TARGET);
    }

    function test_AJobThatIsClosedAtOnceCostsItsFeesOnce() public {
        startJob();
        closeAsOrganizer();
        expectRefusedPosting(IPool.PoolIsSpent.selector);
        assertEq(sumEarnings(), ACCEPTANCE_FEES, "fees");
        wait(CONTINUING);
        assertRefunds(TARGET - ACCEPTANCE_FEES);
    }

    function test_ADonationThatReplacesTheSpentMoneyBlocksNoRefund() public {
        startJob();
        closeAsOrganizer();
        donate(ACCEPTANCE_FEES);
        expectRefusedPosting(IPool.PoolIsSpent.selector);
        wait(CONTINUING);
        assertRefunds(TARGET);
    }

    /// @dev Some issuers can take tokens from an account, and give them back.
    function test_APoolThatHasLostMoneyRefundsAtOnceAndIsNeverPosted() public {
        fill();
        vm.prank(address(pool));
        token.transfer(STRANGER, 1);
        expectRefusedPosting(IPool.PoolIsSpent.selector);
        donate(refund(FIRST) + 1);
        expectRefusedPosting(IPool.PoolIsSpent.selector);
        assertEq(refund(SECOND) + refund(THIRD), TARGET, "the other refunds");
    }

    function test_NobodyIsRefundedWhileTheJobCanStillPay() public {
        LeaseId memory lease = startTraining();
        donate(TARGET);
        expectRefusedRefund(FIRST, IMarket.JobHasNotEnded.selector);
        closeAsOrganizer();
        wait(GRACE - 1);
        expectRefusedRefund(FIRST, IMarket.JobHasNotEnded.selector);
        pay(lease, 3);
        wait(1 + CONTINUING);
        assertRefunds(2 * TARGET - sumEarnings());
    }

    function test_ABackerIsRefundedOnceAndStaysABacker() public {
        startTraining();
        closeRound(lastRecord());
        wait(CONTINUING);
        refund(FIRST);
        expectRefusedRefund(FIRST, IPool.NothingToRefund.selector);
        expectRefusedRefund(STRANGER, IPool.NothingToRefund.selector);
        vm.expectPartialRevert(IPool.PoolIsFull.selector);
        pledgeApproved(FIRST, MIN_PLEDGE);
        IPool.Pledge memory own = pool.getPledge(FIRST);
        assertTrue(own.settled && own.amount == FIRST_PLEDGE, "the pledge");
        assertEq(pool.listPledges(0, 9).length, 3, "backers");
    }

    function test_AJobThatSpendsItsWholeBudgetRefundsNothingAtOnce() public {
        startJob();
        pay(claim(WORKER, 0), STEPS);
        pay(claim(RIVAL, 1), STEPS);
        closeRound(lastRecord());
        assertEq(sumEarnings(), TARGET, "pay and fees");
        // Some tokens refuse a transfer of nothing.
        token.lie(true);
        assertRefunds(0);
    }

    function test_AJobThatLosesItsVerifierIsRefunded() public {
        startTraining();
        remove(verifier);
        wait(CONTINUING);
        assertRefunds(TARGET - sumEarnings());
    }

    function test_APoolThatLosesItsVerifierBeforeThePostingCostsNothing() public {
        fill();
        remove(verifier);
        expectRefusedPosting(IVerifierRegistry.NotAdmitted.selector);
        vm.warp(POSTING_ENDS_AT);
        assertRefunds(TARGET);
    }

    function test_AnOrganizerWithHighFeesGetsNoneOfThem() public {
        Terms memory terms = poolTerms();
        terms.startFee = 10_000_000;
        terms.storageFee = 50_000_000;
        pool = open(terms);
        startJob();
        closeAsOrganizer();
        assertEq(sumEarnings(), 10_250_000, "the fees of the verifier and the coordinator");
        wait(CONTINUING);
        assertRefunds(BUDGET + terms.storageFee);
    }

    function test_OthersMayBringTheRefundBackFirst() public {
        for (uint256 i = 0; i < 2; ++i) {
            uint256 earlier = sumEarnings();
            pool = open(poolTerms());
            startTraining();
            closeRound(lastRecord());
            vm.prank(STRANGER);
            market.refundJob(jobId);
            if (i == 1) {
                address account = address(pool);
                vm.prank(ORGANIZER);
                vault.withdraw(account);
            }
            wait(CONTINUING);
            assertRefunds(TARGET - (sumEarnings() - earlier));
        }
    }

    function test_TheOrganizersHotKeyRedirectsNothing() public {
        startTraining();
        address account = address(pool);
        vm.startPrank(ORGANIZER);
        vault.setRecipient(ORGANIZER);
        vault.setHotKey(STRANGER, WALLET);
        vm.expectPartialRevert(IStakeVault.NotEnoughFreeStake.selector);
        market.claimSlot(jobId, 1, account);
        vm.expectPartialRevert(IStakeVault.NotEnoughFreeStake.selector);
        vault.unbond(account, 1);
        market.closeJob(jobId);
        wait(GRACE);
        market.refundJob(jobId);
        vault.withdraw(account);
        vm.stopPrank();
        assertTrue(!vault.actsFor(account, STRANGER), "the organizer's own hot key");
        wait(CONTINUING);
        assertRefunds(TARGET - sumEarnings());
    }

    function test_NoBackerClosesARunningJob() public {
        startTraining();
        vm.expectPartialRevert(IStakeVault.NotAuthorized.selector);
        vm.prank(FIRST);
        market.closeJob(jobId);
    }

    function test_NobodySetsUpAPoolAgain() public {
        fill();
        vm.expectRevert(abi.encodeWithSelector(IPool.NotFactory.selector, ORGANIZER));
        vm.prank(ORGANIZER);
        pool.initialize(ORGANIZER, poolTerms(), CLOSES_AT, MIN_PLEDGE);
    }

    function test_ABackerThatCannotReceiveBlocksNobody() public {
        startTraining();
        closeRound(lastRecord());
        wait(CONTINUING);
        uint256 left = TARGET - sumEarnings();
        token.refuse(FIRST);
        expectRefusedRefund(FIRST, OddToken.BlockedAccount.selector);
        assertEq(refund(SECOND), (left * SECOND_PLEDGE) / TARGET, "the second share");
        refund(THIRD);
        assertTrue(token.balanceOf(address(pool)) >= (left * FIRST_PLEDGE) / TARGET, "the first share waits");
    }

    function test_ATokenThatStartsToKeepAPartBlocksNoRefund() public {
        startTraining();
        closeRound(lastRecord());
        wait(CONTINUING);
        uint256 left = TARGET - sumEarnings();
        token.keep(true);
        assertEq(refund(THIRD) + refund(SECOND) + refund(FIRST), left - left / 100, "refunds");
        assertEq(token.balanceOf(address(pool)), 0, "what remains in the pool");
    }

    function testFuzz_PayFeesAndRefundsAddUpToThePledges(uint256 seed, uint16 donation, uint8 steps) public {
        uint128 first = uint128(MIN_PLEDGE + (seed % (TARGET - 2 * MIN_PLEDGE)));
        pledge(FIRST, first);
        pledge(SECOND, uint128(MIN_PLEDGE + ((seed >> 64) % (TARGET - first - MIN_PLEDGE))));
        pledge(THIRD, WALLET);
        postPoolJob();
        closeRound(emptyRecord());
        closeRound(payRecord(claim(WORKER, 0), steps % (STEPS + 1)));
        closeRound(payRecord(claim(RIVAL, 1), uint32((seed >> 160) % (STEPS + 1))));
        passHeldPay();
        donate(donation);

        uint256 ending = (seed >> 192) % 4;
        if (ending == 0) closeRound(lastRecord());
        else if (ending == 1) closeAsOrganizer();
        else if (ending == 2) wait(JOB_DURATION);
        else remove(verifier);
        wait(GRACE + CONTINUING);
        assertRefunds(TARGET + donation - sumEarnings());
        assertEq(vault.escrow(), 0, "escrow");
    }

    function testFuzz_EveryBackerGetsItsShareInAnyOrder(uint256 seed) public {
        uint256 count = 0;
        for (; getPool().pledged < TARGET; ++count) {
            addBacker(address(uint160(0x8000 + count)));
            seed = uint256(keccak256(abi.encode(seed)));
            pledge(address(uint160(0x8000 + count)), uint128(MIN_PLEDGE + (seed % (TARGET / 8))));
        }
        postPoolJob();
        closeRound(emptyRecord());
        pay(claim(WORKER, 0), uint32(seed % STEPS));
        closeRound(lastRecord());

        wait(CONTINUING);
        uint256 left = TARGET - sumEarnings();
        for (uint256 i = 0; i < count; ++i) {
            address backer = address(uint160(0x8000 + (((seed >> 8) + i) % count)));
            uint256 share = (left * pool.getPledge(backer).amount) / TARGET;
            uint256 amount = refund(backer);
            assertTrue(share <= amount && amount <= share + i, "a share, and what earlier shares lost by rounding");
        }
        assertEq(token.balanceOf(address(pool)), 0, "what remains in the pool");
    }
}

/// @notice Each test starts after the end of a pool's job, which holds the pay of one account.
contract PoolAdvancesTest is PoolChecks {
    function setUp() public override {
        super.setUp();
        Terms memory terms = poolTerms();
        terms.replicas = 2;
        pool = open(terms);
        startJob();
        LeaseId memory lease = claim(WORKER, 0);
        closeRound(payRecord(lease, 36));
        closeRound(lastRecord());
        wait(MAX_CONTINUING);
    }

    function test_AnEarlyRefundLosesNothingOfLaterReturns() public {
        uint256 early = refund(FIRST);
        assertEq(early, (uint256(getJob().refund) * FIRST_PLEDGE) / TARGET, "the advance");
        expectRefusedRefund(FIRST, IPool.NothingToRefund.selector);
        slash(LeaseId(0, 1));
        uint256 total = early + refund(FIRST);
        assertEq(total, (uint256(getJob().refund) * FIRST_PLEDGE) / TARGET, "the whole share");
        assertTrue(total > early && pool.getPledge(FIRST).settled, "a second and final refund");
        assertEq(total + refund(SECOND) + refund(THIRD), getJob().refund, "all refunds");
    }

    function testFuzz_AdvancesChangeNobodysShare(uint256 seed) public {
        address[3] memory backers = [FIRST, SECOND, THIRD];
        for (uint48 steps = 11; steps <= 13; ++steps) {
            seed = uint256(keccak256(abi.encode(seed)));
            refund(backers[seed % 3]);
            uint48 passed = uint48((seed >> 128) % steps);
            settle(WORKER, passed, Outcome.Passed);
            settle(WORKER, steps - passed, Outcome.Failed);
            resolveFrozen(WORKER, false);
        }
        uint256 left = TARGET - sumEarnings();
        uint256 pledges = TARGET;
        for (uint256 i = 0; i < 3; ++i) {
            uint256 pledged = pool.getPledge(backers[i]).amount;
            uint256 share = (left * pledged) / pledges;
            refund(backers[i]);
            assertEq(token.balanceOf(backers[i]), WALLET - pledged + share, "as without any advance");
            left -= share;
            pledges -= pledged;
        }
        assertEq(token.balanceOf(address(pool)) + vault.escrow() + getPool().advanced, 0, "what remains");
    }
}

contract PoolStallTest is PoolChecks {
    function test_AStrangerClosesTheJobOfAVanishedOrganizerWhileASlotIsHeld() public {
        startTraining();
        vm.expectEmit();
        emit IPool.StepsNoted(7);
        checkStall();
        uint40 until = clock() + STALL;
        vm.warp(until - 1);
        vm.expectRevert(abi.encodeWithSelector(IPool.NoteIsRecent.selector, until));
        checkStall();
        expectRefusedRefund(FIRST, IMarket.JobHasNotEnded.selector);
        wait(1);
        checkStall();
        assertEq(getJob().closesAt, until, "closed");
        wait(GRACE + CONTINUING);
        assertRefunds(TARGET - sumEarnings());
    }

    function test_TheFirstCheckOnlyNotesTheSteps() public {
        startJob();
        claim(WORKER, 0);
        wait(2 * STALL);
        checkStall();
        assertEq(getJob().closesAt, START + JOB_DURATION, "still open");
        assertEq(getPool().notedAt, clock(), "the time of the note");
    }

    function test_AThousandthOfTheStepsKeepsAJobOpen() public {
        LeaseId memory lease = _startLongJob(5000);
        checkStall();
        closeRound(payRecord(lease, 5));
        wait(STALL);
        checkStall();
        assertEq(getJob().closesAt, START + JOB_DURATION, "still open");
        closeRound(payRecord(lease, 4));
        wait(STALL);
        checkStall();
        assertEq(getJob().closesAt, clock(), "closed");
    }

    function test_ANoteOfARejectedJobDoesNotCloseTheNextOne() public {
        fill();
        vm.expectPartialRevert(IMarket.UnknownJob.selector);
        checkStall();
        postPoolJob();
        checkStall();
        wait(ACCEPTANCE);
        postPoolJob();
        closeRound(emptyRecord());
        checkStall();
        assertTrue(getJob().closesAt > clock(), "still open");
    }

    function testFuzz_AJobIsClosedExactlyIfItHasStalled(uint16 length, uint8 earlier, uint8 gain) public {
        uint32 steps = 600 + uint32(length);
        LeaseId memory lease = _startLongJob(steps);
        closeRound(payRecord(lease, earlier));
        checkStall();
        closeRound(payRecord(lease, gain % 70));
        wait(STALL);
        checkStall();
        assertTrue((getJob().closesAt == clock()) == (uint256(gain % 70) * 1000 < steps), "closed if stalled");
    }

    function _startLongJob(uint32 steps) private returns (LeaseId memory) {
        Terms memory terms = poolTerms();
        terms.steps = steps;
        pool = open(terms);
        startJob();
        return claim(WORKER, 0);
    }
}
